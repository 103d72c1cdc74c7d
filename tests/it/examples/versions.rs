//! Tests with other versions of the servers than Debian's: `cargo xtask test versions`.

use std::fs;

use lb_tests::binaries::{OTHER_VERSIONS, USES_OTHER_VERSIONS};
use lb_tests::{privilege, privileged};

use super::mysql::expect_targets;
use super::servers::directory_of;
use super::sql::Database;
use super::sql_site::{Site, replace};
use super::{sql_logins, tls, whole_life};

fn run_with(programs: &[&str], test: fn()) {
    if programs
        .iter()
        .all(|program| privilege::has_requirements(&[&format!("{OTHER_VERSIONS}/{program}")]))
    {
        USES_OTHER_VERSIONS.set(true);
        test();
        USES_OTHER_VERSIONS.set(false);
    }
}

#[test]
fn the_whole_life_of_patroni() {
    run_with(&["patroni", "postgres"], whole_life::of_patroni);
}

#[test]
fn the_whole_life_of_postgresql() {
    run_with(&["postgres"], whole_life::of_postgresql);
}

#[test]
fn the_whole_life_of_redis() {
    run_with(&["redis-server"], whole_life::of_redis_with_sentinel);
}

#[test]
fn logins_of_postgresql() {
    run_with(&["postgres"], sql_logins::checks_log_in_to_postgresql);
}

#[test]
fn patroni_with_tls() {
    run_with(&["patroni", "postgres"], tls::one_name_of_patroni_is_enough);
}

#[test]
fn redis_with_tls() {
    run_with(&["redis-server"], tls::one_name_of_redis_is_enough);
}

#[test]
fn a_replica_of_mysql_5_7_gets_reads_while_it_replicates() {
    run_with(&["mysqld"], check_old_mysql);
}

fn check_old_mysql() {
    privileged!();
    let old_words = [
        ("REPLICATION SOURCE", "MASTER"),
        ("SOURCE_SSL = 1,", ""),
        ("SOURCE_", "MASTER_"),
        (" REPLICA;", " SLAVE;"),
    ];
    let site = Site::start(Database::Mysql, 2, |directory| {
        // This build does not find its own files, and needs an ID to create its data.
        let program = fs::canonicalize(format!("{OTHER_VERSIONS}/mysqld"))?;
        let root = program.ancestors().nth(2).unwrap().display();
        let settings = format!(
            "[mysqld]\nserver_id = 1\nlc_messages_dir = {root}/share/mysql\n\
             plugin_dir = {root}/lib/plugin"
        );
        replace(&directory.join("my.cnf"), "[mysqld]", &settings)?;
        old_words
            .iter()
            .try_for_each(|(new, old)| replace(&directory.join("node.sh"), new, old))
    });
    let Some(mut site) = site else { return };
    assert!(site.administer(1, "SELECT @@version").starts_with("5.7."));
    site.restart_lb(&fs::read_to_string(directory_of("mysql").join("lb.toml")).unwrap());
    expect_targets(&mut site, &[1], &[2]);
    site.administer(2, "STOP SLAVE");
    expect_targets(&mut site, &[1], &[1]);
    site.administer(1, "SET GLOBAL read_only = ON");
    site.administer(2, "RESET SLAVE ALL; SET GLOBAL read_only = OFF");
    expect_targets(&mut site, &[2], &[2]);
}
