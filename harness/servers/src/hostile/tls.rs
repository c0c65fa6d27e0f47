//! A TLS server that no client should trust, and forwarding a connection to a server.
//!
//! Invariant: the handshake succeeds if the client accepts the certificate, so that it is noticed.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::attack::encode_length;
use super::script::Framing;
use crate::error::{Error, IoContext, Result};
use crate::folder::{Folder, Medium, StopMethod};
use crate::{certificate, ports, programs};

const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The file with everything that clients sent after a handshake.
const RECEIVED: &str = "received";
/// The type of the TDS packets that carry a handshake.
const PRELOGIN: u8 = 0x12;

pub(super) struct UntrustedServer {
    pub(super) port: u16,
    process: Child,
    folder: Folder,
}

impl UntrustedServer {
    pub(super) fn start() -> Result<Self> {
        let folder = Folder::create("hostile", Medium::Memory)?;
        certificate::make(folder.path(), &folder.path().join("authority.crt"))?;
        let port = ports::reserve_port()?;
        let starting = || "start openssl s_server".to_owned();
        let process = Command::new(programs::find("openssl")?)
            .args(["s_server", "-quiet", "-cert", "server.crt", "-key", "server.key"])
            .args(["-num_tickets", "0", "-accept", &format!("127.0.0.1:{port}")])
            .current_dir(folder.path())
            .stdin(Stdio::piped())
            .stdout(File::create(folder.path().join(RECEIVED)).during(starting)?)
            .stderr(Stdio::null())
            .spawn()
            .during(starting)?;
        let server = Self { port, process, folder };
        server.folder.register_process(server.process.id(), StopMethod::Term)?;
        let start = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            if start.elapsed() > START_TIMEOUT {
                return Err(Error::failed(starting(), "it does not listen"));
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(server)
    }

    pub(super) fn has_received_data(&self) -> bool {
        self.folder.path().join(RECEIVED).metadata().is_ok_and(|file| file.len() > 0)
    }
}

impl Drop for UntrustedServer {
    fn drop(&mut self) {
        // These fail only if the process or its keeper has ended already.
        let _ = self.process.kill();
        let _ = self.folder.clear_process();
        let _ = self.process.wait();
    }
}

/// Connects `client` to the server at `port` until one of them closes.
pub(super) fn forward(client: &TcpStream, port: u16, framing: Framing) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    server.set_nodelay(true)?;
    thread::scope(|scope| {
        // An error means the same as the end of the stream.
        scope.spawn(|| {
            let _ = copy_answers(&server, client, framing);
            client.shutdown(Shutdown::Both)
        });
        let _ = copy_requests(client, &server, framing);
        server.shutdown(Shutdown::Both)
    })
}

fn copy_requests(mut from: &TcpStream, mut to: &TcpStream, framing: Framing) -> io::Result<u64> {
    if framing == Framing::MySql {
        from.read_exact(&mut [0; 36])?;
    }
    let mut header = [0; 8];
    while framing == Framing::Tds && from.peek(&mut header)? > 0 && header[0] == PRELOGIN {
        from.read_exact(&mut header)?;
        let bytes = u16::from_be_bytes([header[2], header[3]]).saturating_sub(8);
        io::copy(&mut from.take(bytes.into()), &mut to)?;
    }
    io::copy(&mut from, &mut to)
}

fn copy_answers(mut from: &TcpStream, mut to: &TcpStream, framing: Framing) -> io::Result<()> {
    let mut buffer = [0; 4_000];
    while let count @ 1.. = from.read(&mut buffer)? {
        if framing == Framing::Tds {
            let [_, _, high, low] = encode_length(8 + count);
            to.write_all(&[PRELOGIN, 1, high, low, 0, 0, 0, 0])?;
        }
        to.write_all(&buffer[..count])?;
    }
    Ok(())
}
