//! Converts the options of the command line to keys of a pool. The servers are asked with the keys
//! that the file gets.

use std::path::Path;

use lb_config::toml_text::to_table;
use lb_config::{CheckType, Login, System, TlsKeys};
use toml::{Table, Value};

use super::target::AccessOptions;

/// Returns true if the checks ask an API, and the question for the sessions asks the server itself.
pub(super) fn asks_another_program(system: &System) -> bool {
    system.pool.contains_key("sessions") && system.check_type().is_http()
}

/// Returns the keys of `check` that differ from those of the system. `tls` is `None` if the system
/// decides about TLS.
pub(super) fn check_keys(system: &System, tls: Option<bool>, access: &AccessOptions) -> Table {
    let mut check = Table::new();
    let mut set = |key: &str, value: Value| check.insert(key.to_owned(), value);
    let check_type = match access.grpc_service {
        Some(_) => {
            set("type", "grpc".into());
            CheckType::Grpc
        }
        None => system.check_type(),
    };
    match (check_type, tls.or(access.wants_tls().then_some(true))) {
        (CheckType::Http, Some(true)) => set("type", "https".into()),
        (CheckType::Https, Some(false)) => set("type", "http".into()),
        (CheckType::Http | CheckType::Https, _) | (_, None | Some(false)) => None,
        (_, Some(true)) => set("tls", true.into()),
    };
    if let Some(port) = access.common_check_port() {
        set("port", i64::from(port).into());
    }
    if let Some((name, file)) = access.token_header.as_ref().zip(access.token_file.as_ref()) {
        let source = Table::from_iter([("file".to_owned(), path_value(file))]);
        set(
            "headers",
            Table::from_iter([(name.clone(), source.into())]).into(),
        );
    }
    let keys = to_table(&TlsKeys {
        ca_file: access.ca_file.as_deref().map(Into::into),
        server_name: access.server_name.clone(),
        ..certificate_keys(access)
    });
    if !keys.is_empty() {
        set("tls", keys.into());
    }
    check
}

/// Returns the keys of `tls` for the client certificate.
pub(super) fn certificate_keys(access: &AccessOptions) -> TlsKeys {
    TlsKeys {
        certificate: access.cert_file.as_deref().map(Into::into),
        key: access.key_file.as_deref().map(Into::into),
        ..TlsKeys::default()
    }
}

/// Returns the keys of `login`.
pub(super) fn login_keys(access: &AccessOptions) -> Table {
    let bearer_token = (access.token_file.as_deref()).filter(|_| access.token_header.is_none());
    to_table(&Login {
        user: access.user.clone(),
        password: access.password.clone(),
        password_file: access.password_file.as_deref().map(Into::into),
        token_file: bearer_token.map(Into::into),
        database: access.database.clone(),
        allow_cleartext: false,
    })
}

fn path_value(path: &Path) -> Value {
    path.to_string_lossy().into_owned().into()
}
