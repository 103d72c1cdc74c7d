//! The lines of the connection log: all fields, and all ways in which a connection can end. The
//! tables in the manual are generated from these lists.
//!
//! The text format begins like HAProxy's `option tcplog`, or `option httplog` for a request, so that
//! programs that parse HAProxy's log can parse this log, too.
//! Fields that only `lb` has are at the end. The JSON format uses the names from HAProxy's manual.

use std::io::Write as _;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use lb_common::tables::log::{EndKind, EndedConnection};
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv6, Port};
use lb_config::LineFormat;
use lb_engine::ResetCause;
use lb_kernel::tables::canonical_socket_address;
use lb_proxy::LoggedRequest;
use serde::Serializer as _;

use super::names::ConnectionNames;

/// A field of the line.
#[derive(Clone, Copy)]
pub struct Field {
    /// Key in JSON. HAProxy's name if HAProxy has this field.
    pub name: &'static str,
    /// Variable in HAProxy's `log-format`. Empty if HAProxy does not have this field.
    pub variable: &'static str,
    /// Description for the manual.
    pub content: &'static str,
    /// Separator before the field in the text format.
    separator: &'static str,
    value: for<'a> fn(&'a LogLine<'_>) -> Value<'a>,
}

/// Value of a field.
enum Value<'a> {
    Text(&'a str),
    Number(u64),
    Address(IpAddr),
    Date(SystemTime),
    /// The value is not known. The text format has this string instead.
    Unknown(&'static str),
    /// The value of a header, if the request has it. The text format has `NAME="VALUE"`, or nothing.
    Header(Option<&'a str>),
    /// The headers of `log.headers`. The text format has each like [`Value::Header`], and JSON has an object.
    Headers(&'a LoggedRequest),
    /// `lb` does not have this field. The text format has a 0, and JSON omits it.
    Unsupported,
}

/// Everything that is needed to format a line.
pub struct LogLine<'a> {
    /// The kernel's record.
    pub ended: &'a EndedConnection,
    /// `None` for the line of a connection.
    pub request: Option<&'a LoggedRequest>,
    /// Names of the service, pool and server.
    pub names: ConnectionNames<'a>,
    /// Reason of the last reset of the target's connections.
    pub reset_cause: ResetCause,
    /// How long the connection has waited for a server.
    pub waited: Duration,
    /// Start time of the host.
    pub boot_time: SystemTime,
}

const fn field(
    separator: &'static str,
    name: &'static str,
    variable: &'static str,
    content: &'static str,
    value: for<'a> fn(&'a LogLine<'_>) -> Value<'a>,
) -> Field {
    Field {
        name,
        variable,
        content,
        separator,
        value,
    }
}

/// All fields, in the order of the text format.
pub const FIELDS: &[Field] = &[
    field("", "client_ip", "%ci", "client address", |line| {
        address(line.ended.client)
    }),
    field(":", "client_port", "%cp", "client port", |line| {
        port(line.ended.client_port)
    }),
    field(" [", "accept_date", "%t", "time of the SYN", |line| {
        line.accept_date()
    }),
    field("] ", "frontend_name", "%ft", "service", |line| {
        Value::Text(&line.names.service)
    }),
    field(" ", "backend_name", "%b", "pool", |line| {
        Value::Text(&line.names.pool)
    }),
    field(
        "/",
        "server_name",
        "%s",
        "server; `<NOSRV>` if none was selected",
        |line| Value::Text(line.names.server.as_deref().unwrap_or("<NOSRV>")),
    ),
    field(
        " ",
        "Tw",
        "%Tw",
        "time in ms that the connection waited in the queue before `accept_date`",
        |line| Value::Number(line.waited.as_millis() as u64),
    ),
    field(
        "/",
        "Tc",
        "%Tc",
        "duration of the handshake in ms, from the SYN to the client's ACK; -1 if it was not finished",
        |line| line.handshake(),
    ),
    field(
        "/",
        "Tt",
        "%Tt",
        "duration of the connection in ms, from the SYN",
        |line| line.duration(),
    ),
    field(
        " ",
        "bytes_read",
        "%B",
        "bytes from the server to the client",
        |line| bytes(line.ended.bytes_received),
    ),
    field(
        " ",
        "termination_state",
        "%ts",
        "HAProxy's code for the termination reason",
        |line| Value::Text(line.termination().1),
    ),
    field(" ", "actconn", "%ac", "open connections, total", |line| {
        number(line.ended.connections)
    }),
    field(
        "/",
        "feconn",
        "%fc",
        "open connections of the service",
        |line| number(line.ended.service_connections),
    ),
    field("/", "beconn", "%bc", "same value as `feconn`", |line| {
        number(line.ended.service_connections)
    }),
    field(
        "/",
        "srv_conn",
        "%sc",
        "open connections of the service to this server",
        |line| number(line.ended.target_connections),
    ),
    field(
        "/",
        "retries",
        "%rc",
        "always 0; not in JSON. `lb stats` counts retries",
        |_| Value::Unsupported,
    ),
    field(" ", "srv_queue", "%sq", "always 0; not in JSON", |_| {
        Value::Unsupported
    }),
    field("/", "backend_queue", "%bq", "always 0; not in JSON", |_| {
        Value::Unsupported
    }),
    field(
        " ",
        "bytes_uploaded",
        "%U",
        "bytes from the client to the server",
        |line| bytes(line.ended.bytes_sent),
    ),
    field(
        " ",
        "backend_source_ip",
        "%bi",
        "client address that the server sees",
        |line| line.if_server_selected(address(line.ended.source)),
    ),
    field(
        ":",
        "backend_source_port",
        "%bp",
        "client port that the server sees",
        |line| line.if_server_selected(port(line.ended.source_port)),
    ),
    field(" ", "server_ip", "%si", "server address", |line| {
        line.if_server_selected(address(line.ended.server))
    }),
    field(":", "server_port", "%sp", "server port", |line| {
        line.if_server_selected(port(line.ended.server_port))
    }),
    field(" ", "end", "", "termination reason", |line| {
        Value::Text(line.termination().0)
    }),
];

/// The fields for a request, in the order of the text format. The separators have a 0 or a dash for each
/// field of HAProxy that `lb` lacks.
pub const REQUEST_FIELDS: &[Field] = &[
    FIELDS[0],
    FIELDS[1],
    field(
        " [",
        "request_date",
        "%tr",
        "time at which the head of the request was complete",
        |line| line.accept_date(),
    ),
    FIELDS[3],
    FIELDS[4],
    Field {
        content: "the last server that was selected; `<NOSRV>` if there was none",
        ..FIELDS[5]
    },
    Field {
        separator: " 0/",
        content: "time in ms that the request waited for a server",
        ..FIELDS[6]
    },
    field(
        "/0/0/",
        "Ta",
        "%Ta",
        "time in ms until the end of the answer",
        |line| line.duration(),
    ),
    field(
        " ",
        "status_code",
        "%ST",
        "status that the client got; -1 if it got none",
        |line| {
            let status = line.request.and_then(|request| request.status);
            status.map_or(Value::Unknown("-1"), |status| Value::Number(status.into()))
        },
    ),
    Field {
        separator: " 0 - - ",
        variable: "%tsc",
        ..FIELDS[10]
    },
    field(
        " 0/0/0/0/",
        "retries",
        "%rc",
        "how often the request was sent again",
        |line| Value::Number(line.request.map_or(0, |request| request.repeats.into())),
    ),
    field(" 0/0 \"", "method", "%HM", "method", |line| {
        Value::Text(line.request.map_or("", |request| &request.method))
    }),
    field(
        " ",
        "path",
        "%HPO",
        "the first 1024 bytes of the path, never the query",
        |line| Value::Text(line.request.map_or("", |request| &request.path)),
    ),
    Field {
        separator: "\" ",
        ..FIELDS[21]
    },
    FIELDS[22],
    Field {
        content: "`answered`, `client_closed` before an answer, or the `error` of an answer of `lb` itself",
        ..FIELDS[23]
    },
    field(
        "",
        "request_id",
        "",
        "the [header](#headers) `X-Request-Id`",
        |line| Value::Header(line.request.and_then(|it| it.caller.request_id.as_deref())),
    ),
    field(
        "",
        "trace_id",
        "",
        "the trace ID of a valid `traceparent`",
        |line| Value::Header(line.request.and_then(|it| it.caller.trace_id.as_deref())),
    ),
    field(
        "",
        "headers",
        "",
        "those of `log.headers` that the request has, by their names in lower case",
        |line| line.request.map_or(Value::Unknown(""), Value::Headers),
    ),
];

/// Returns the value of the field `end` for a request, and HAProxy's `termination_state`.
const fn request_termination(request: &LoggedRequest) -> (&'static str, &'static str) {
    match (request.error, request.status) {
        (_, None) => ("client_closed", "CD--"),
        (None, Some(_)) => ("answered", "----"),
        (Some(error), Some(502)) => (error, "SH--"),
        (Some(error), Some(503)) => (error, "SC--"),
        (Some(error), Some(504)) => (error, "sH--"),
        (Some(error), Some(_)) => (error, "PR--"),
    }
}

/// How an established connection can end: the value of the field `end`, HAProxy's
/// `termination_state`, and the meaning.
pub const ENDS: &[(&str, &str, &str)] = &[
    (
        "client_closed",
        "--",
        "both ends closed the connection, the client first",
    ),
    (
        "server_closed",
        "--",
        "both ends closed the connection, the server first",
    ),
    ("client_reset", "CD", "the client sent a RST"),
    ("server_reset", "SD", "the server sent a RST"),
    (
        "idle",
        "cD",
        "no packet for the idle timeout of the service",
    ),
    (
        ResetCause::LostLead.word(),
        "DD",
        "reset by `lb`: the server is no longer the leader",
    ),
    (
        ResetCause::LostRole.word(),
        "DD",
        "reset by `lb`: the server no longer has the role that the service needs",
    ),
    (
        ResetCause::ServerDown.word(),
        "DD",
        "reset by `lb`: the server is DOWN",
    ),
    (
        ResetCause::Maintenance.word(),
        "KD",
        "reset by `lb`: an operator set the server to `maint`",
    ),
    (
        ResetCause::Drained.word(),
        "KD",
        "reset by `lb`: the drain timeout is over",
    ),
    (
        ResetCause::Unknown.word(),
        "DD",
        "reset by `lb`, before the agent was restarted",
    ),
    (
        "socket_closed",
        "--",
        "a client on the balancer's own host closed its socket",
    ),
    (
        "operator_reset",
        "KD",
        "reset by an operator with `lb reset`",
    ),
    (
        "quiet_close",
        "KD",
        "closed by `lb` at a quiet moment, for a drain or `lb rebalance`",
    ),
];

/// Returns HAProxy's `termination_state` for a connection that was not established. The field `end`
/// has the verdict reason, as in `lb stats`.
pub const fn failure_state(reason: Reason) -> Option<&'static str> {
    match reason {
        Reason::ResetRelayed => Some("CC"),
        Reason::BackendRefused | Reason::NoTarget | Reason::NoAgent => Some("SC"),
        Reason::CutOff => Some("DC"),
        Reason::TableFull | Reason::PortsExhausted | Reason::HandshakeLost => Some("RC"),
        Reason::ServersFull | Reason::ServiceFull | Reason::SourceFull => Some("PC"),
        Reason::SourceRate | Reason::Denied => Some("PR"),
        Reason::Truncated
        | Reason::NotIp
        | Reason::Options
        | Reason::Fragment
        | Reason::NotTcp
        | Reason::Malformed
        | Reason::NotOurs
        | Reason::Forward
        | Reason::Reply
        | Reason::Opened
        | Reason::SynRetransmitted
        | Reason::SynUnanswered
        | Reason::Handshake
        | Reason::Established
        | Reason::Closing
        | Reason::IcmpTranslated
        | Reason::UnknownFlow
        | Reason::TooBig
        | Reason::StrayReset
        | Reason::SynLost
        | Reason::TtlExpired
        | Reason::Unfinished
        | Reason::RefusalWithheld
        | Reason::Redispatched
        | Reason::HeaderRepeated
        | Reason::HeaderPending
        | Reason::Relayed
        | Reason::NotDelivered
        | Reason::Firewall
        | Reason::QuietClose
        | Reason::Probe
        | Reason::Stalled
        | Reason::Queued => None,
    }
}

fn address(address: Ipv6) -> Value<'static> {
    Value::Address(canonical_socket_address(address, Port::new(0)).ip())
}

fn port(port: Port) -> Value<'static> {
    match port.number() {
        0 => Value::Unknown("0"),
        port => Value::Number(port.into()),
    }
}

fn number(number: u32) -> Value<'static> {
    Value::Number(number.into())
}

fn bytes(bytes: u64) -> Value<'static> {
    match bytes {
        EndedConnection::UNKNOWN => Value::Unknown("-"),
        bytes => Value::Number(bytes),
    }
}

/// Unknown duration, as in HAProxy's log.
const NO_DURATION: Value<'static> = Value::Unknown("-1");

impl LogLine<'_> {
    fn accept_date(&self) -> Value<'_> {
        match self.ended.opened_us {
            0 => Value::Unknown("-"),
            at => Value::Date(self.boot_time + Duration::from_micros(at)),
        }
    }

    fn handshake(&self) -> Value<'_> {
        match self.ended.handshake_us {
            0 => NO_DURATION,
            took => Value::Number(u64::from(took) / 1000),
        }
    }

    fn duration(&self) -> Value<'_> {
        match self.ended.opened_us {
            0 => NO_DURATION,
            opened => Value::Number(self.ended.ended_us.saturating_sub(opened) / 1000),
        }
    }

    /// Returns the value if a server was selected, otherwise "unknown".
    fn if_server_selected<'a>(&self, value: Value<'a>) -> Value<'a> {
        match self.names.server {
            Some(_) => value,
            None => Value::Unknown("-"),
        }
    }

    /// Returns the value of the field `end`, and HAProxy's `termination_state`.
    fn termination(&self) -> (&'static str, &'static str) {
        if let Some(request) = self.request {
            return request_termination(request);
        }
        let established = |word| {
            let found = ENDS.iter().find(|(known, ..)| *known == word);
            (word, found.map_or("--", |(_, state, _)| state))
        };
        let end = EndKind::ALL.get(usize::from(self.ended.end));
        let reason = Reason::from_number(self.ended.reason);
        match (end, reason) {
            (Some(EndKind::ClientClosed), _) => established("client_closed"),
            (Some(EndKind::ServerClosed), _) => established("server_closed"),
            (Some(EndKind::ClientReset), _) => established("client_reset"),
            (Some(EndKind::ServerReset), _) => established("server_reset"),
            (Some(EndKind::ResetByBalancer), _) => established(self.reset_cause.word()),
            (Some(EndKind::Idle), _) => established("idle"),
            (Some(EndKind::SocketClosed), _) => established("socket_closed"),
            (Some(EndKind::OperatorReset), _) => established("operator_reset"),
            (Some(EndKind::QuietClose), _) => established("quiet_close"),
            (Some(EndKind::Failed) | None, reason) => {
                let reason = reason.unwrap_or(Reason::Unfinished);
                (reason.name(), failure_state(reason).unwrap_or("--"))
            }
        }
    }

    /// Appends the line to `out`, with a line break.
    pub fn write(&self, format: LineFormat, out: &mut Vec<u8>) {
        match format {
            LineFormat::Text => self.write_text(out),
            LineFormat::Json => self.write_json(out),
        }
        out.push(b'\n');
    }

    const fn fields(&self) -> &'static [Field] {
        match self.request {
            Some(_) => REQUEST_FIELDS,
            None => FIELDS,
        }
    }

    fn write_text(&self, out: &mut Vec<u8>) {
        for field in self.fields() {
            out.extend_from_slice(field.separator.as_bytes());
            // Writing to memory does not fail.
            let _ = match (field.value)(self) {
                Value::Text(text) => {
                    let printable = |byte: u8| if byte.is_ascii_graphic() { byte } else { b'?' };
                    out.extend(text.bytes().map(printable));
                    Ok(())
                }
                Value::Number(number) => write!(out, "{number}"),
                Value::Address(address) => write!(out, "{address}"),
                // In UTC, like all times of `lb`.
                Value::Date(date) => {
                    let date = DateTime::<Utc>::from(date).format("%d/%b/%Y:%H:%M:%S%.3f");
                    write!(out, "{date}")
                }
                Value::Unknown(text) => write!(out, "{text}"),
                Value::Header(None) => Ok(()),
                Value::Header(Some(value)) => write!(out, " {}=\"{value}\"", field.name),
                Value::Headers(request) => {
                    let mut headers = request.caller.headers.iter();
                    headers.try_for_each(|(name, value)| write!(out, " {name}=\"{value}\""))
                }
                Value::Unsupported => write!(out, "0"),
            };
        }
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        let mut separator = b'{';
        for field in self.fields() {
            let value = (field.value)(self);
            if matches!(value, Value::Unsupported) {
                continue;
            }
            out.push(separator);
            separator = b',';
            let _ = write!(out, "\"{}\":", field.name);
            let _ = match value {
                Value::Text(text) | Value::Header(Some(text)) => {
                    serde_json::to_writer(&mut *out, text).map_err(Into::into)
                }
                Value::Headers(request) => {
                    let headers = request.caller.headers.iter();
                    serde_json::Serializer::new(&mut *out)
                        .collect_map(headers.map(|(name, value)| (name.as_str(), value)))
                        .map_err(Into::into)
                }
                Value::Number(number) => write!(out, "{number}"),
                Value::Address(address) => write!(out, "\"{address}\""),
                Value::Date(date) => write!(out, "\"{}\"", humantime::format_rfc3339_millis(date)),
                Value::Unknown(_) | Value::Header(None) | Value::Unsupported => write!(out, "null"),
            };
        }
        out.push(b'}');
    }
}

#[cfg(test)]
mod tests {
    use lb_common::tables::target::TargetId;
    use lb_common::wire::addr::{Address as _, Ipv4};

    use super::*;

    fn ip(address: [u8; 4]) -> Ipv6 {
        Ipv4::from(std::net::Ipv4Addr::from(address)).mapped()
    }

    /// The example in HAProxy's manual, with values for the additional fields.
    fn ended() -> EndedConnection {
        EndedConnection {
            ended_us: 5_007_900,
            opened_us: 900,
            bytes_sent: 1320,
            bytes_received: 212,
            client: ip([10, 0, 1, 2]),
            vip: ip([10, 0, 0, 100]),
            source: ip([10, 0, 0, 5]),
            server: ip([10, 0, 0, 11]),
            client_port: Port::new(33313),
            vip_port: Port::new(8080),
            source_port: Port::new(2000),
            server_port: Port::new(8081),
            target: TargetId(1),
            handshake_us: 1500,
            connections: 3,
            service_connections: 2,
            target_connections: 1,
            reserved: 0,
            end: EndKind::ClientClosed as u8,
            reason: Reason::Closing as u8,
        }
    }

    fn line(ended: &EndedConnection, format: LineFormat) -> String {
        line_with(ended, None, format)
    }

    fn line_with(
        ended: &EndedConnection,
        request: Option<&LoggedRequest>,
        format: LineFormat,
    ) -> String {
        let server = (ended.target != TargetId::NONE).then_some("srv1".into());
        let line = LogLine {
            ended,
            request,
            names: ConnectionNames {
                service: "fnt".into(),
                pool: "bck".into(),
                server,
            },
            reset_cause: ResetCause::LostLead,
            waited: Duration::from_millis(341),
            boot_time: humantime::parse_rfc3339("2009-02-06T12:12:51.443Z").unwrap(),
        };
        let mut out = Vec::new();
        line.write(format, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn text_starts_like_haproxys_tcplog() {
        assert_eq!(
            line(&ended(), LineFormat::Text),
            "10.0.1.2:33313 [06/Feb/2009:12:12:51.443] fnt bck/srv1 341/1/5007 212 -- 3/2/2/1/0 0/0 \
             1320 10.0.0.5:2000 10.0.0.11:8081 client_closed\n"
        );
        let refused = EndedConnection {
            opened_us: ended().ended_us,
            bytes_received: 0,
            bytes_sent: 0,
            handshake_us: 0,
            target: TargetId::NONE,
            end: EndKind::Failed as u8,
            reason: Reason::NoTarget as u8,
            ..ended()
        };
        assert_eq!(
            line(&refused, LineFormat::Text),
            "10.0.1.2:33313 [06/Feb/2009:12:12:56.450] fnt bck/<NOSRV> 341/-1/0 0 SC 3/2/2/1/0 0/0 0 \
             -:- -:- no_target\n"
        );
    }

    #[test]
    fn json_has_a_key_for_each_field_and_null_for_unknown_values() {
        let reset = EndedConnection {
            opened_us: 0,
            handshake_us: 0,
            bytes_sent: EndedConnection::UNKNOWN,
            bytes_received: EndedConnection::UNKNOWN,
            end: EndKind::ResetByBalancer as u8,
            ..ended()
        };
        let value: serde_json::Value =
            serde_json::from_str(&line(&reset, LineFormat::Json)).unwrap();
        assert_eq!(value["end"], "lost_lead");
        assert_eq!(value["termination_state"], "DD");
        assert_eq!(value["client_ip"], "10.0.1.2");
        assert_eq!(value["client_port"], 33313);
        for unknown in ["accept_date", "Tc", "Tt", "bytes_read", "bytes_uploaded"] {
            assert_eq!(
                value.get(unknown),
                Some(&serde_json::Value::Null),
                "{unknown}"
            );
        }
        let value: serde_json::Value =
            serde_json::from_str(&line(&ended(), LineFormat::Json)).unwrap();
        assert_eq!(value["accept_date"], "2009-02-06T12:12:51.443Z");
        assert_eq!(value.as_object().unwrap().len(), FIELDS.len() - 3);
    }

    #[test]
    fn the_text_of_a_request_starts_like_haproxys_httplog() {
        let request = LoggedRequest {
            method: "PUT".to_owned(),
            path: "/kv/a".to_owned(),
            caller: Default::default(),
            status: Some(502),
            error: Some("connection_terminated"),
            has_server: true,
            repeats: 2,
            waited: Duration::from_millis(341),
        };
        assert_eq!(
            line_with(&ended(), Some(&request), LineFormat::Text),
            "10.0.1.2:33313 [06/Feb/2009:12:12:51.443] fnt bck/srv1 0/341/0/0/5007 502 0 - - SH-- \
             0/0/0/0/2 0/0 \"PUT /kv/a\" 10.0.0.11:8081 connection_terminated\n"
        );
    }

    #[test]
    fn control_characters_in_names_are_escaped() {
        let ended = ended();
        let line = LogLine {
            ended: &ended,
            request: None,
            names: ConnectionNames {
                service: "a b\n\u{1b}[2J\"".into(),
                pool: "-".into(),
                server: None,
            },
            reset_cause: ResetCause::default(),
            waited: Duration::ZERO,
            boot_time: SystemTime::UNIX_EPOCH,
        };
        let mut out = Vec::new();
        line.write(LineFormat::Text, &mut out);
        assert_eq!(
            out.iter().filter(|&&byte| byte.is_ascii_control()).count(),
            1
        );
        assert_eq!(out.split(|&byte| byte == b' ').count(), 13);
        out.clear();
        line.write(LineFormat::Json, &mut out);
        let value: serde_json::Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(value["frontend_name"], "a b\n\u{1b}[2J\"");
        assert_eq!(
            out.iter().filter(|&&byte| byte.is_ascii_control()).count(),
            1
        );
    }
}
