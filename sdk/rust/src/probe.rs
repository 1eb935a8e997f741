//! Reads the greeting of a server, and sends no NATS frame. async-nats shows the greeting only after its login.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_nats::ServerInfo;
use async_nats::rustls;
use async_nats::rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::errors::Failure;
use crate::options::ConnectOptions;
use crate::paths::Address;
use crate::tls;
use crate::wire::text;

const TLS_FIRST_WAIT: Duration = Duration::from_millis(250); // a server that is silent for so long probably waits for TLS
pub(crate) const CLOSED_EARLY: &str = "the server has closed the connection before its greeting";
const GREETING_BYTES_MAX: u64 = 1024 * 1024;

/// The first INFO of a connection.
pub(crate) struct Greeting {
    pub info: ServerInfo,
    pub is_tls_first: bool,
    /// The server has seen the same ends of the connection as the client.
    pub is_unrelayed: bool,
}

/// One server at one of its IP addresses.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub address: Address,
    pub remote: SocketAddr,
    pub needs_tls: bool,
}

impl Endpoint {
    /// Connects, and returns the greeting of the server. This has no deadline.
    pub async fn probe(&self, options: &Arc<ConnectOptions>) -> Result<Greeting, Failure> {
        let socket = TcpStream::connect(self.remote).await?;
        let local = socket.local_addr()?;
        let may_greet_first = options.tls_first != Some(true) && !self.address.url.is_websocket();
        if !self.needs_tls
            || (may_greet_first && timeout(TLS_FIRST_WAIT, socket.peek(&mut [0])).await.is_ok())
        {
            return self.read_greeting(socket, local).await;
        }
        match tls::connector(options)
            .await?
            .connect(
                ServerName::try_from(self.address.tls_name().to_owned())?,
                socket,
            )
            .await
        {
            Ok(stream) => Ok(Greeting {
                is_tls_first: true,
                ..self.read_greeting(stream, local).await?
            }),
            Err(failure) if !is_clear_text(&failure) => Err(failure.into()),
            Err(_) if may_greet_first => {
                let socket = TcpStream::connect(self.remote).await?; // the server was only slow
                let local = socket.local_addr()?;
                self.read_greeting(socket, local).await
            }
            Err(_) => Err("the server does not expect TLS first".into()),
        }
    }

    async fn read_greeting(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        local: SocketAddr,
    ) -> Result<Greeting, Failure> {
        let line = self.first_line(stream).await?;
        let fields: Value = match line.trim().split_once([' ', '\t']) {
            Some(("INFO", json)) => serde_json::from_str(json)?,
            Some(("-ERR", reason)) => return Err(reason.trim_matches('\'').into()),
            _ if line.is_empty() => return Err(CLOSED_EARLY.into()),
            _ => return Err("the server does not speak the NATS protocol".into()),
        };
        let is_same_server = text(&fields["server_ip"]).parse() == Ok(self.remote.ip())
            && fields["port"] == self.remote.port();
        let is_unrelayed = is_same_server && fields["client_port"] == local.port();
        Ok(Greeting {
            info: serde_json::from_value(fields)?,
            is_tls_first: false,
            is_unrelayed,
        })
    }

    async fn first_line(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<String, Failure> {
        #[cfg(feature = "websockets")]
        if self.address.url.is_websocket() {
            let request =
                tokio_websockets::ClientBuilder::new().uri(self.address.url.as_url_str())?;
            let (mut frames, _) = request.connect_on(stream).await?;
            let Some(frame) = crate::stream::next(&mut frames).await else {
                return Ok(String::new());
            };
            return Ok(String::from_utf8_lossy(frame?.as_payload())
                .lines()
                .next()
                .unwrap_or_default()
                .into());
        }
        let mut line = String::new();
        BufReader::new(stream.take(GREETING_BYTES_MAX))
            .read_line(&mut line)
            .await?;
        Ok(line)
    }
}

/// Whether the answer to a handshake was not TLS.
fn is_clear_text(failure: &io::Error) -> bool {
    matches!(
        failure.get_ref().and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::InvalidMessage(_))
    )
}
