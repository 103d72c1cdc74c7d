//! Parsers for single TOML values. Errors contain the reason and how to fix it. The caller adds
//! the position.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use toml::de::DeValue;

use super::fields::type_name;
use super::problem::suggest_word;
use crate::base::address::check_unicast;
use crate::base::name::check_interface_name;
use crate::base::size::{format_size, parse_size};
use crate::base::text::parse_hex;
use crate::base::word::Word;
use crate::model::config::NO_CGROUP;
use crate::model::{Endpoint, LocalClients, StatusRange};

/// Parses a string.
pub(crate) fn text<'a>(value: &'a DeValue<'_>) -> Result<&'a str, String> {
    match value {
        DeValue::String(text) => Ok(text),
        other => Err(format!(
            "expected a string in quotes, found {}",
            type_name(other)
        )),
    }
}

/// Returns a parser for integers within `range`.
pub(crate) fn number<N>(range: RangeInclusive<N>) -> impl Fn(&DeValue<'_>) -> Result<N, String>
where
    N: TryFrom<i128> + PartialOrd + Display,
{
    move |value| {
        let DeValue::Integer(integer) = value else {
            let fix = match value {
                DeValue::String(text) if text.parse::<u64>().is_ok() => "; remove the quotes",
                _ => "",
            };
            let found = type_name(value);
            return Err(format!("expected an integer, found {found}{fix}"));
        };
        // Numbers with more than 128 bits are out of every range, too.
        let parsed = i128::from_str_radix(integer.as_str(), integer.radix());
        match parsed.map(N::try_from) {
            Ok(Ok(number)) if range.contains(&number) => Ok(number),
            _ => {
                let (first, last) = (range.start(), range.end());
                Err(format!(
                    "{integer} is out of range; write {first} to {last}"
                ))
            }
        }
    }
}

/// Parses a boolean.
pub(crate) fn boolean(value: &DeValue<'_>) -> Result<bool, String> {
    match value {
        DeValue::Boolean(boolean_value) => Ok(*boolean_value),
        other => Err(format!(
            "expected true or false, found {}",
            type_name(other)
        )),
    }
}

/// Parses a TCP port.
pub(crate) fn port(value: &DeValue<'_>) -> Result<u16, String> {
    number(1..=u16::MAX)(value)
}

/// Parses a value of an enum.
pub(crate) fn word<W: Word>(value: &DeValue<'_>) -> Result<W, String> {
    let text = text(value)?;
    let found = W::ALL.iter().find(|known| known.word() == text);
    found.copied().ok_or_else(|| {
        let known: Vec<&str> = W::ALL.iter().map(|known| known.word()).collect();
        format!("unknown value \"{text}\"; {}", suggest_word(text, &known))
    })
}

/// Returns a parser for durations within `range`, which are strings with units.
pub(crate) fn duration(
    range: RangeInclusive<Duration>,
) -> impl Fn(&DeValue<'_>) -> Result<Duration, String> {
    move |value| {
        let first = humantime::format_duration(*range.start());
        let last = humantime::format_duration(*range.end());
        let is_zero = match value {
            DeValue::Integer(number) => number.as_str() == "0",
            DeValue::String(text) => text == "0",
            _ => false,
        };
        if is_zero && !range.start().is_zero() {
            return Err(format!(
                "0 is out of range and does not mean \"never\"; write \"{first}\" to \"{last}\""
            ));
        }
        if let DeValue::Integer(number) = value {
            return Err(format!(
                "{number} has no unit; write \"{number}ms\" or \"{number}s\""
            ));
        }
        let text = text(value)?;
        if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(format!(
                "\"{text}\" has no unit; write \"{text}ms\" or \"{text}s\""
            ));
        }
        match humantime::parse_duration(text) {
            Ok(duration) if range.contains(&duration) => Ok(duration),
            Ok(_) => Err(format!(
                "\"{text}\" is out of range; write \"{first}\" to \"{last}\""
            )),
            Err(_) => Err(format!(
                "\"{text}\" is not a duration; write a number and a unit: \"100ms\", \"2s\", \"5m\""
            )),
        }
    }
}

/// Returns a parser for sizes within `range`, which are strings with units. It returns bytes.
pub(crate) fn size(range: RangeInclusive<usize>) -> impl Fn(&DeValue<'_>) -> Result<usize, String> {
    const FIX: &str = "write a whole number and a unit: \"512MiB\", \"2GiB\"";
    move |value| {
        if let DeValue::Integer(number) = value {
            return Err(format!("{number} has no unit; {FIX}"));
        }
        let text = text(value)?;
        match parse_size(text) {
            Some(bytes) if range.contains(&bytes) => Ok(bytes),
            Some(_) => {
                let (first, last) = (format_size(*range.start()), format_size(*range.end()));
                Err(format!(
                    "\"{text}\" is out of range; write \"{first}\" to \"{last}\""
                ))
            }
            None => Err(format!("\"{text}\" is not a size; {FIX}")),
        }
    }
}

/// Parses an IP address. It must be a unicast address.
pub(crate) fn address(value: &DeValue<'_>) -> Result<IpAddr, String> {
    let text = text(value)?;
    if text.parse::<SocketAddr>().is_ok() {
        return Err(format!("\"{text}\" has a port; remove the port"));
    }
    let address: IpAddr = text.parse().map_err(|_| {
        format!("\"{text}\" is not an IP address; write for example \"10.0.0.1\" or \"fd00::1\"")
    })?;
    check_unicast(address)?;
    Ok(address)
}

/// Returns a parser for an IP address or a host name. `port` is for those without a port.
pub(crate) fn endpoint(port: Option<u16>) -> impl Fn(&DeValue<'_>) -> Result<Endpoint, String> {
    move |value| Endpoint::parse(text(value)?, port)
}

/// Parses a query for a database.
pub(crate) fn query(value: &DeValue<'_>) -> Result<String, String> {
    match text(value)?.trim() {
        "" => Err("the query is empty; write a query, or remove the key".to_owned()),
        text if text.contains('\0') => Err("a query cannot contain a zero byte".to_owned()),
        text => Ok(text.to_owned()),
    }
}

/// Parses the JSON body of a POST request. The error does not quote the body, which may contain a
/// password.
pub(crate) fn json_text(value: &DeValue<'_>) -> Result<String, String> {
    let text = text(value)?;
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!(
            "the text is not valid JSON: {error}; write for example \"{{}}\""
        )),
    }
}

/// Parses a prefix. All bits after its length must be zero.
pub(crate) fn prefix(value: &DeValue<'_>) -> Result<IpNet, String> {
    let text = text(value)?;
    if let Ok(address) = text.parse::<IpAddr>() {
        let single_address = IpNet::from(address);
        return Err(format!(
            "\"{text}\" has no prefix length; write \"{single_address}\""
        ));
    }
    let prefix: IpNet = text.parse().map_err(|_| {
        format!("\"{text}\" is not a prefix; write for example \"10.0.0.0/8\" or \"fd00::/8\"")
    })?;
    let network = prefix.trunc();
    if network != prefix {
        return Err(format!(
            "\"{text}\" has bits after its prefix length; write \"{network}\""
        ));
    }
    Ok(prefix)
}

/// Parses bytes: a string, or `{ hex = "0d 0a" }`.
pub(crate) fn bytes(value: &DeValue<'_>) -> Result<Vec<u8>, String> {
    match value {
        DeValue::Table(table) => match (table.get("hex"), table.len()) {
            (Some(digits), 1) => hex(digits.get_ref()),
            _ => Err("expected a string, or { hex = \"0d 0a\" }".to_owned()),
        },
        text_or_other => text(text_or_other).map(|text| text.as_bytes().to_vec()),
    }
}

/// Parses bytes with two hexadecimal digits each, with or without spaces.
pub(crate) fn hex(value: &DeValue<'_>) -> Result<Vec<u8>, String> {
    parse_hex(text(value)?)
}

/// Parses a range of source ports, such as `"1024-32767"`. Ports below 1024 are rejected, because
/// servers may trust connections from privileged ports.
pub(crate) fn port_range(value: &DeValue<'_>) -> Result<RangeInclusive<u16>, String> {
    let text = text(value)?;
    let malformed = || format!("\"{text}\" is not a port range; write for example \"1024-32767\"");
    let (first, last) = text.split_once('-').ok_or_else(malformed)?;
    let first: u16 = first.trim().parse().map_err(|_| malformed())?;
    let last: u16 = last.trim().parse().map_err(|_| malformed())?;
    if first > last {
        return Err(format!("\"{text}\" is reversed; write \"{last}-{first}\""));
    }
    if first < 1024 {
        return Err(format!(
            "\"{text}\" contains privileged ports; begin at 1024 or higher"
        ));
    }
    Ok(first..=last)
}

/// Parses the path of an HTTP request. Characters that could end the request line or add a
/// header are rejected.
pub(crate) fn path(value: &DeValue<'_>) -> Result<String, String> {
    let text = text(value)?;
    if !text.starts_with('/') {
        let text = crate::model::secrets::hide_query(text);
        return Err(format!(
            "\"{text}\" does not begin with \"/\"; write \"/{text}\""
        ));
    }
    let is_invalid = |found: &char| !found.is_ascii_graphic() || *found == '#';
    match text.chars().find(is_invalid) {
        Some(found) => Err(format!("a path cannot contain {found:?}; encode it as %XX")),
        None => Ok(text.to_owned()),
    }
}

/// Parses status codes: `200`, `"200-399"`, or an array of them.
pub(crate) fn status_ranges(value: &DeValue<'_>) -> Result<Vec<StatusRange>, String> {
    let DeValue::Array(array) = value else {
        return Ok(vec![status_range(value)?]);
    };
    if array.is_empty() {
        return Err("the list is empty; write a status, for example 200".to_owned());
    }
    array
        .iter()
        .map(|entry| status_range(entry.get_ref()))
        .collect()
}

fn status_range(value: &DeValue<'_>) -> Result<StatusRange, String> {
    let (first, last) = match value {
        DeValue::Integer(number) => (number.as_str(), number.as_str()),
        DeValue::String(text) => text.split_once('-').unwrap_or((text, text)),
        other => {
            let found = type_name(other);
            return Err(format!(
                "expected a status such as 200 or \"200-299\", found {found}"
            ));
        }
    };
    let code = |text: &str| {
        let code = text.trim().parse::<u16>().ok();
        code.filter(|code| (100..=599).contains(code))
            .ok_or_else(|| format!("\"{text}\" is not an HTTP status; write 100 to 599"))
    };
    let (first, last) = (code(first)?, code(last)?);
    if first > last {
        return Err(format!(
            "\"{first}-{last}\" is reversed; write \"{last}-{first}\""
        ));
    }
    Ok(StatusRange { first, last })
}

/// Parses the name of a network interface.
pub(crate) fn interface(value: &DeValue<'_>) -> Result<String, String> {
    let text = text(value)?;
    check_interface_name(text).map(str::to_owned)
}

/// Parses a cgroup: its path as in `/proc/PID/cgroup`, or `none`.
pub(crate) fn cgroup(value: &DeValue<'_>) -> Result<LocalClients, String> {
    let text = text(value)?;
    let is_invalid_part =
        |part: &str| matches!(part, "" | "." | "..") || part.contains(char::is_control);
    let is_valid_path = |path: &str| path.is_empty() || !path.split('/').any(is_invalid_part);
    if text.strip_prefix('/').is_some_and(is_valid_path) {
        return Ok(LocalClients::Cgroup(text.to_owned()));
    }
    if text == NO_CGROUP {
        return Ok(LocalClients::None);
    }
    Err(format!(
        "\"{text}\" is not a cgroup; write its path from /proc/PID/cgroup, for example \
         \"/system.slice\", \"/\" for all processes on this host, or \"{NO_CGROUP}\""
    ))
}

/// Parses the absolute path of a file.
pub(crate) fn parse_path(value: &DeValue<'_>) -> Result<PathBuf, String> {
    let text = text(value)?;
    if Path::new(text).is_absolute() {
        return Ok(text.into());
    }
    Err(format!(
        "\"{text}\" is a relative path; write the absolute path"
    ))
}
