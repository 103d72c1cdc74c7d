//! Reads `login` of `[pool.NAME]`.

use toml::de::DeValue;

use super::credentials::file_reference;
use crate::model::{Check, CheckKind, Login, Password, Protocol};
use crate::parser::fields::Fields;
use crate::parser::value;

pub(super) fn read(mut fields: Fields<'_>, check: &Check) -> Login {
    let login = Login {
        user: fields.read("user", parse_line),
        password: fields.read("password", parse_line).map(Password),
        password_file: (fields.read_spanned("password_file", value::parse_path))
            .map(file_reference),
        token_file: (fields.read_spanned("token_file", value::parse_path)).map(file_reference),
        database: fields.read("database", parse_line),
        allow_cleartext: fields.read("allow_cleartext", value::boolean) == Some(true),
    };
    if check.kind.protocol() != Some(Protocol::Postgresql) {
        fields.report_unsupported_keys(&["allow_cleartext"], "only for PostgreSQL; remove it");
    }
    if login.password_file.is_some() {
        let reason = "not allowed together with password_file; remove one";
        fields.report_unsupported_keys(&["password"], reason);
    }
    match check.kind {
        CheckKind::Http { .. } | CheckKind::Grpc { .. } => check_http_login(&mut fields, &login),
        CheckKind::Query {
            protocol: Protocol::Postgresql | Protocol::Mysql,
            ..
        } => fields.report_unsupported_keys(&["token_file"], NEEDS_PASSWORD),
        CheckKind::Query {
            protocol: Protocol::Redis,
            ..
        } => {
            fields.report_unsupported_keys(&["token_file"], NEEDS_PASSWORD);
            fields.report_unsupported_keys(&["database"], ONLY_FOR_SQL);
        }
        CheckKind::Query {
            protocol: Protocol::Mongodb,
            ..
        } => {
            let reason = "login: MongoDB reports its role without a login; remove login";
            fields.report(fields.span(), reason);
        }
        CheckKind::Tcp { .. } => {
            let reason = "login: a tcp check cannot log in; set system, or the type of the check";
            fields.report(fields.span(), reason);
        }
    }
    fields.report_unknown_keys();
    login
}

const NEEDS_PASSWORD: &str = "only for http checks; write password_file";
const ONLY_FOR_SQL: &str = "only for PostgreSQL and MySQL; remove it";

fn check_http_login(fields: &mut Fields<'_>, login: &Login) {
    fields.report_unsupported_keys(&["database"], ONLY_FOR_SQL);
    if login.token_file.is_some() {
        let reason = "not allowed together with token_file; remove one";
        fields.report_unsupported_keys(&["user", "password", "password_file"], reason);
    } else if !fields.has_similar_key("user") && !fields.has_similar_key("token_file") {
        let reason = "login: an http check needs user and password_file, or token_file";
        fields.report(fields.span(), reason);
    }
}

/// Parses a text that protocols send as one field. The error does not quote the text.
fn parse_line(value: &DeValue<'_>) -> Result<String, String> {
    match value::text(value)? {
        "" => Err("the text is empty; remove the key".to_owned()),
        text if text.contains(['\0', '\r', '\n']) => {
            Err("the text contains a line break or a zero byte; write one line".to_owned())
        }
        text => Ok(text.to_owned()),
    }
}
