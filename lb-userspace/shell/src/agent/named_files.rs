//! Validates the other files that a configuration names: certificates, keys, tokens and passwords.

use lb_checks::credentials;
use lb_config::Config;

use crate::operator::web;
use crate::peers::ChannelKeys;

/// Returns the problems of these files, each with its position in the configuration.
pub fn check(config: &Config) -> Vec<(usize, String)> {
    let services = lb_tls::check_services(config).into_iter();
    let mut problems = check_without_services(config);
    problems.extend(services.map(|error| (error.position, error.to_string())));
    // `server_tls` can inherit a file of the checks.
    problems.sort_unstable();
    problems.dedup();
    problems
}

fn check_without_services(config: &Config) -> Vec<(usize, String)> {
    let mut problems = credentials::check_files(config);
    let key = config.peers.iter().map(|peers| &peers.key_file);
    problems
        .extend(key.filter_map(|file| Some((file.offset, ChannelKeys::read(&file.path).err()?))));
    let web = web::check_files(&config.web).into_iter();
    problems.extend(web.map(|error| (error.position, error.to_string())));
    problems
}
