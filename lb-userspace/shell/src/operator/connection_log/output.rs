//! Outputs of the connection log. Each one writes as many lines as possible without blocking, and
//! returns the number of bytes written. The caller retries the rest later.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use chrono::Local;
use lb_config::{Facility, LineHeader, Log, LogOutput};
use lb_host::process::log;

/// An output for whole lines.
pub enum Output {
    /// Standard error, together with the agent's own log.
    Stderr,
    /// A log file.
    File(LogFile),
    /// A syslog server.
    Syslog(Syslog),
}

impl Output {
    /// Returns the configured output. It is opened when the first line is written.
    pub fn new(log: &Log) -> Self {
        let syslog = |to| {
            Self::Syslog(Syslog {
                to,
                facility: log.facility,
                header: log.header,
                socket: None,
            })
        };
        match &log.output {
            LogOutput::Stderr => Self::Stderr,
            LogOutput::File(path) => Self::File(LogFile::new(path)),
            LogOutput::Syslog(path) => syslog(SyslogTarget::Local(path.clone())),
            LogOutput::RemoteSyslog(address) => syslog(SyslogTarget::Remote(*address)),
        }
    }

    /// Writes lines from the start of `lines`. Returns the number of bytes that were written.
    ///
    /// # Errors
    /// No line could be written.
    pub fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        match self {
            Self::Stderr if log::try_print(lines) => Ok(lines.len()),
            Self::Stderr => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                "its reader is blocked",
            )),
            Self::File(file) => file.write(lines),
            Self::Syslog(syslog) => syslog.write(lines),
        }
    }
}

/// Returns the header of RFC 3164 without the priority, as a syslog daemon writes it to a file:
/// `Dec 18 12:12:56 host lb[77]: `. The time is local time, as the RFC requires.
///
/// The RFC pads the day with a space. In a file, it gets a zero, as from `journalctl`, or lnav would not
/// recognize the lines.
pub fn syslog_header(is_for_file: bool) -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let host = host.split(['.', '\n']).next().unwrap_or_default();
    let host = if host.is_empty() { "localhost" } else { host };
    let now = Local::now().format(if is_for_file { "%b %d %T" } else { "%b %e %T" });
    format!("{now} {host} lb[{}]: ", std::process::id())
}

/// A log file. If it is moved away, for example by `logrotate`, a new file is created for the next
/// lines.
pub struct LogFile {
    path: PathBuf,
    file: Option<File>,
}

impl LogFile {
    fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            file: None,
        }
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut file = match self.file.take() {
            Some(file) if is_same_file(&file, &self.path) => file,
            _ => OpenOptions::new()
                .append(true)
                .create(true)
                .mode(0o640)
                // Without this flag, opening a named pipe blocks until it has a reader.
                .custom_flags(libc::O_NONBLOCK)
                .open(&self.path)?,
        };
        let written = file.write(lines);
        self.file = Some(file);
        written
    }
}

fn is_same_file(file: &File, path: &Path) -> bool {
    let file_id = |file: fs::Metadata| (file.dev(), file.ino());
    let (open, at_path) = (
        file.metadata().map(file_id),
        fs::metadata(path).map(file_id),
    );
    matches!((open, at_path), (Ok(open), Ok(at_path)) if open == at_path)
}

/// A syslog server. It gets one datagram per line.
pub struct Syslog {
    to: SyslogTarget,
    facility: Facility,
    header: LineHeader,
    socket: Option<Socket>,
}

#[derive(Clone, Debug)]
enum SyslogTarget {
    Local(PathBuf),
    Remote(SocketAddr),
}

enum Socket {
    Local(UnixDatagram),
    Remote(UdpSocket),
}

impl SyslogTarget {
    fn connect(&self) -> io::Result<Socket> {
        match self {
            Self::Local(path) => {
                let socket = UnixDatagram::unbound()?;
                socket.set_nonblocking(true)?;
                socket.connect(path)?;
                Ok(Socket::Local(socket))
            }
            Self::Remote(address) => {
                let local_address: SocketAddr = match address {
                    SocketAddr::V4(_) => ([0; 4], 0).into(),
                    SocketAddr::V6(_) => ([0_u16; 8], 0).into(),
                };
                let socket = UdpSocket::bind(local_address)?;
                socket.set_nonblocking(true)?;
                socket.connect(address)?;
                Ok(Socket::Remote(socket))
            }
        }
    }
}

impl Syslog {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.to.connect()?,
        };
        let (mut accepted, mut message) = (0, Vec::new());
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            message.clear();
            self.write_header(&mut message)?;
            message.extend_from_slice(line.trim_ascii_end());
            let sent = match &socket {
                Socket::Local(socket) => socket.send(&message),
                Socket::Remote(socket) => socket.send(&message),
            };
            match sent {
                Ok(_) => accepted += line.len(),
                // The queue is full. The caller tries the rest later.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && accepted > 0 => break,
                // The syslog server may have been restarted. Drop the socket, so that the next call
                // connects again.
                Err(error) => {
                    return if accepted > 0 {
                        Ok(accepted)
                    } else {
                        Err(error)
                    };
                }
            }
        }
        self.socket = Some(socket);
        Ok(accepted)
    }

    /// Writes the header before a line. The local syslog daemon adds the time itself.
    fn write_header(&self, out: &mut Vec<u8>) -> io::Result<()> {
        const INFORMATION: u8 = 6;
        let (priority, pid) = (
            facility_number(self.facility) << 3 | INFORMATION,
            std::process::id(),
        );
        match (&self.to, self.header) {
            (SyslogTarget::Local(_), _) => write!(out, "<{priority}>lb[{pid}]: "),
            (SyslogTarget::Remote(_), LineHeader::Rfc3164) => {
                write!(out, "<{priority}>{}", syslog_header(false))
            }
            (SyslogTarget::Remote(_), LineHeader::Default) => {
                let now = humantime::format_rfc3339_millis(SystemTime::now());
                write!(out, "<{priority}>1 {now} - lb {pid} - - ")
            }
        }
    }
}

/// Returns the facility's number (RFC 5424, section 6.2.1).
const fn facility_number(facility: Facility) -> u8 {
    match facility {
        Facility::User => 1,
        Facility::Daemon => 3,
        Facility::Local0 => 16,
        Facility::Local1 => 17,
        Facility::Local2 => 18,
        Facility::Local3 => 19,
        Facility::Local4 => 20,
        Facility::Local5 => 21,
        Facility::Local6 => 22,
        Facility::Local7 => 23,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_LINES: &[u8] = b"first\nsecond\n";

    #[test]
    fn a_moved_log_file_is_created_again() {
        let directory = tempfile::tempdir().unwrap();
        let (path, moved) = (directory.path().join("log"), directory.path().join("log.1"));
        let mut file = LogFile::new(&path);
        assert_eq!(file.write(TWO_LINES).unwrap(), TWO_LINES.len());
        fs::rename(&path, &moved).unwrap();
        assert_eq!(file.write(b"third\n").unwrap(), 6);
        assert_eq!(fs::read(&path).unwrap(), b"third\n");
        assert_eq!(fs::read(&moved).unwrap(), TWO_LINES);
        // Truncate the file, as `logrotate` does with `copytruncate`.
        File::create(&path).unwrap();
        file.write(b"fourth\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"fourth\n");
        fs::remove_file(&path).unwrap();
        file.write(b"fifth\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"fifth\n");
    }

    #[test]
    fn a_full_disk_returns_an_error() {
        let mut full = LogFile::new(Path::new("/dev/full"));
        let error = full.write(TWO_LINES).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    }

    fn syslog(to: SyslogTarget) -> Syslog {
        Syslog {
            to,
            facility: Facility::Local0,
            header: LineHeader::Default,
            socket: None,
        }
    }

    #[test]
    fn the_local_syslog_gets_a_message_for_each_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut syslog = syslog(SyslogTarget::Local(path.clone()));
        assert!(syslog.write(TWO_LINES).is_err(), "there is no listener");
        let listener = UnixDatagram::bind(&path).unwrap();
        assert_eq!(syslog.write(TWO_LINES).unwrap(), TWO_LINES.len());
        let mut message = [0; 100];
        for line in ["first", "second"] {
            let length = listener.recv(&mut message).unwrap();
            let expected = format!("<134>lb[{}]: {line}", std::process::id());
            assert_eq!(&message[..length], expected.as_bytes());
        }
        let many = TWO_LINES.repeat(1000);
        let accepted = syslog.write(&many).unwrap();
        assert!(accepted < many.len(), "the queue is limited");
        assert_eq!(
            syslog.write(&many[accepted..]).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        // The syslog server restarts.
        drop(listener);
        fs::remove_file(&path).unwrap();
        let _listener = UnixDatagram::bind(&path).unwrap();
        assert!(syslog.write(TWO_LINES).is_ok() || syslog.write(TWO_LINES).is_ok());
    }

    #[test]
    fn a_remote_syslog_gets_the_time() {
        let listener = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut syslog = syslog(SyslogTarget::Remote(listener.local_addr().unwrap()));
        assert_eq!(syslog.write(b"line\n").unwrap(), 5);
        let mut message = [0; 100];
        let length = listener.recv(&mut message).unwrap();
        let message = String::from_utf8_lossy(&message[..length]);
        let fields: Vec<&str> = message.split(' ').collect();
        assert_eq!((fields[0], fields[3], fields[7]), ("<134>1", "lb", "line"));
        assert!(humantime::parse_rfc3339(fields[1]).is_ok(), "{message}");

        // `<134>Dec 18 12:12:56 host lb[77]: line`, with two spaces before the days 1 to 9.
        syslog.header = LineHeader::Rfc3164;
        syslog.write(b"line\n").unwrap();
        let mut message = [0; 100];
        let length = listener.recv(&mut message).unwrap();
        let message = String::from_utf8_lossy(&message[..length]);
        let time = message.strip_prefix("<134>").unwrap().get(..15).unwrap();
        let year = Local::now().format("%Y");
        let time = format!("{year} {time}");
        let parsed = chrono::NaiveDateTime::parse_from_str(&time, "%Y %b %e %H:%M:%S");
        let age = Local::now().naive_local() - parsed.unwrap();
        assert!(age.num_seconds() < 60, "{message}");
        let end = format!(" lb[{}]: line", std::process::id());
        assert!(message.ends_with(&end), "{message}");
        assert_eq!(message.split_whitespace().count(), 6, "{message}");
    }
}
