//! Reads the password or the token of `login`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::header::HeaderValue;
use lb_config::{FileReference, Login, Password, parse_header_value};

use super::{FileError, read_file};

/// Returns the password, if the login has one.
pub(super) fn read_password(login: &Login) -> Result<Option<Password>, FileError> {
    match &login.password_file {
        Some(file) => Ok(Some(Password(read_line(file)?))),
        None => Ok(login.password.clone()),
    }
}

/// Returns the value of the HTTP header `Authorization`.
pub(super) fn authorization(
    login: &Login,
    password: Option<&Password>,
) -> Result<HeaderValue, FileError> {
    if let Some(file) = &login.token_file {
        let value = parse_header_value(&format!("Bearer {}", read_line(file)?.trim()));
        return value
            .map_err(|why| FileError::in_file(file, &format!("is not a valid token: {why}")));
    }
    let user = login.user.as_deref().unwrap_or_default();
    let password = password.map_or("", |password| &password.0);
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    parse_header_value(&format!("Basic {encoded}")).map_err(|why| FileError::new(0, why))
}

/// Returns the only line of a file. Spaces are kept, because a password can have them.
fn read_line(file: &FileReference) -> Result<String, FileError> {
    let bytes = read_file(file)?;
    let text = str::from_utf8(&bytes)
        .map_err(|_| FileError::in_file(file, "is not a text file; save it as UTF-8"))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(FileError::in_file(
            file,
            "is empty; write the secret into it",
        )),
        line if line.contains(['\r', '\n', '\0']) => Err(FileError::in_file(
            file,
            "has several lines; write only the secret into it",
        )),
        line => Ok(line.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn read(content: &str) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, content).unwrap();
        let (path, offset) = (file.path().to_owned(), 0);
        read_line(&FileReference { path, offset }).map_err(|error| error.to_string())
    }

    #[test]
    fn only_the_line_end_and_a_byte_order_mark_are_removed() {
        for content in ["a b ", "a b \n", "a b \r\n\r\n", "\u{feff}a b \r\n"] {
            assert_eq!(read(content).unwrap(), "a b ");
        }
        assert!(read("\n").unwrap_err().contains("is empty"));
        assert!(
            read("lb\nsecret\n")
                .unwrap_err()
                .contains("has several lines")
        );
    }

    #[test]
    fn a_user_and_a_password_are_basic_authentication() {
        let login = Login {
            user: Some("Aladdin".to_owned()),
            ..Login::default()
        };
        let header = authorization(&login, Some(&Password("open sesame".to_owned())));
        assert_eq!(header.unwrap(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
    }
}
