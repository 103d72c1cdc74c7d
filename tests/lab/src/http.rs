//! A small HTTP/1.1 client for JSON and text, with timeouts. Errors of the operating system are
//! returned as they are, so that tests can distinguish a refused connection from a reset one.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, SocketFlags, SocketType};
use serde_json::Value;

use crate::lab::address::Family;

/// Maximum length of a line or a body.
const SIZE_MAX: u64 = 1 << 20;

/// A keep-alive connection that sends one request at a time.
#[derive(Debug)]
pub struct Connection {
    server: SocketAddr,
    stream: BufReader<TcpStream>,
}

/// A server's response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the value of a header. The case of the name does not matter.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(header_name, _)| header_name.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }

    /// Returns the body as JSON, or `Null` if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

impl Connection {
    /// Connects from the calling thread's namespace. `timeout` applies to the connect, and to each
    /// read and write.
    pub fn open(address: impl Into<SocketAddr>, timeout: Duration) -> io::Result<Self> {
        let address = address.into();
        Self::from_stream(
            TcpStream::connect_timeout(&address, timeout)?,
            address,
            timeout,
        )
    }

    /// Same as [`open`](Self::open), but from the source port `port`. Works even if the port was in
    /// use just before.
    pub fn open_from(
        port: u16,
        address: impl Into<SocketAddr>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let address = address.into();
        let any_address = Family::of(address.ip()).unspecified();
        Self::open_from_address(SocketAddr::new(any_address, port), address, timeout)
    }

    /// Same as [`open_from`](Self::open_from), but with a given source address, too.
    pub fn open_from_address(
        local_address: SocketAddr,
        address: SocketAddr,
        timeout: Duration,
    ) -> io::Result<Self> {
        let family = Family::of(address.ip());
        // Child processes must not inherit the socket, because they would keep the connection open.
        let cloexec = SocketFlags::CLOEXEC;
        let socket = net::socket_with(family.address_family(), SocketType::STREAM, cloexec, None)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        // For a blocking socket, this is also the timeout of the connect.
        sockopt::set_socket_timeout(&socket, Timeout::Send, Some(timeout))?;
        net::bind(&socket, &local_address)?;
        net::connect(&socket, &address)?;
        Self::from_stream(TcpStream::from(socket), address, timeout)
    }

    /// Takes the address of the server as an argument, because a socket that was already reset has
    /// no peer address.
    fn from_stream(stream: TcpStream, server: SocketAddr, timeout: Duration) -> io::Result<Self> {
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        stream.set_nodelay(true)?;
        Ok(Self {
            server,
            stream: BufReader::new(stream),
        })
    }

    /// Returns the client's address and port.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().local_addr()
    }

    /// Returns the result of `getpeername()`.
    pub fn peer_address(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().peer_addr()
    }

    /// Sends a request and waits for the response.
    pub fn request(
        &mut self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> io::Result<Response> {
        self.send(method, path, body)?;
        self.receive()
    }

    /// Sends a request without waiting for the response.
    pub fn send(&mut self, method: &str, path: &str, body: Option<&Value>) -> io::Result<()> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let mut request = format!("{method} {path} HTTP/1.1\r\nhost: {}\r\n", self.server);
        if !body.is_empty() {
            request += "content-type: application/json\r\n";
        }
        request += &format!("content-length: {}\r\n\r\n{body}", body.len());
        self.stream.get_mut().write_all(request.as_bytes())
    }

    /// Sends raw bytes, for example part of a request.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Waits for the response to the last request.
    pub fn receive(&mut self) -> io::Result<Response> {
        let status_line = self.read_line()?;
        let status = status_line
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok())
            .ok_or_else(|| malformed(&status_line))?;
        let mut headers = Vec::new();
        loop {
            let line = self.read_line()?;
            if line.is_empty() {
                break;
            }
            let (name, value) = line.split_once(':').ok_or_else(|| malformed(&line))?;
            headers.push((name.to_owned(), value.trim().to_owned()));
        }
        let mut response = Response {
            status,
            headers,
            body: Vec::new(),
        };
        match response.header("content-length") {
            Some(length) => {
                let length = length.parse().map_err(|_| malformed(length))?;
                self.read_body(length, &mut response.body)?;
            }
            None if response.header("transfer-encoding").is_some() => {
                self.read_chunks(&mut response.body)?;
            }
            None => {}
        }
        Ok(response)
    }

    /// Reads `length` bytes and adds them to `body`.
    fn read_body(&mut self, length: u64, body: &mut Vec<u8>) -> io::Result<()> {
        let length_before = body.len() as u64;
        if length > SIZE_MAX - length_before {
            return Err(malformed("the response is too large"));
        }
        self.stream.by_ref().take(length).read_to_end(body)?;
        if (body.len() as u64) < length_before + length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    /// Reads a body with `transfer-encoding: chunked`.
    fn read_chunks(&mut self, body: &mut Vec<u8>) -> io::Result<()> {
        loop {
            let line = self.read_line()?;
            let length = u64::from_str_radix(&line, 16).map_err(|_| malformed(&line))?;
            self.read_body(length, body)?;
            self.read_line()?;
            if length == 0 {
                return Ok(());
            }
        }
    }

    /// Closes the client's half of the connection. The end that closes first keeps the connection
    /// in TIME_WAIT.
    pub fn shutdown_write(&self) -> io::Result<()> {
        self.stream.get_ref().shutdown(Shutdown::Write)
    }

    /// Ends the connection with a RST, so that it does not stay in TIME_WAIT.
    pub fn abort(self) -> io::Result<()> {
        sockopt::set_socket_linger(self.stream.get_ref(), Some(Duration::ZERO))?;
        Ok(())
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.by_ref().take(SIZE_MAX).read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        line.truncate(line.trim_end().len());
        Ok(line)
    }
}

/// Sends a GET request on a new connection.
pub fn get(address: impl Into<SocketAddr>, path: &str, timeout: Duration) -> io::Result<Response> {
    Connection::open(address, timeout)?.request("GET", path, None)
}

fn malformed(text: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("invalid HTTP response: {text:?}"),
    )
}
