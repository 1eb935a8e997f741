//! Which servers a client may dial: those of the program, and announced ones unless this bypasses its path.
//!
//! docs/design/clients.md#paths has the rules.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use async_nats::{ServerAddr, ServerInfo};
use rand::seq::SliceRandom;

use crate::environment::variable;
use crate::errors::Error;
use crate::retry::Event;

const MODE_VARIABLE: &str = "MQ9_ANNOUNCED_SERVERS";

/// Whether failover and moves use the addresses that brokers announce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnnouncedServers {
    /// Use the announced addresses only if the client has dialed a broker directly, and not through
    /// a load balancer or a tunnel.
    #[default]
    Auto,
    /// Always.
    Follow,
    /// Never use the announced addresses.
    Ignore,
}

impl AnnouncedServers {
    fn read(source: &str, text: &str) -> Result<Self, Error> {
        match text.trim().to_lowercase().as_str() {
            "" | "auto" => Ok(Self::Auto),
            "follow" => Ok(Self::Follow),
            "ignore" => Ok(Self::Ignore),
            _ => Err(Error::invalid_request(format_args!(
                "{source} must be auto, follow or ignore, not {text:?}"
            ))),
        }
    }
}

impl FromStr for AnnouncedServers {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::read("`announced_servers`", text)
    }
}

/// What the latest login at a configured address has shown.
pub(crate) struct Entrance {
    url: ServerAddr,
    remote: SocketAddr,
    cluster: Option<String>,
    pub has_tls: bool,
    pub may_follow: Event, // a name lookup or a probe can set it later
}

/// A server to dial.
#[derive(Clone)]
pub(crate) struct Address {
    pub url: ServerAddr,
    pub announced_by: Option<Arc<Entrance>>, // none for a configured address
}

impl Address {
    pub fn is_allowed(&self) -> bool {
        self.announced_by
            .as_ref()
            .is_none_or(|entrance| entrance.may_follow.happened())
    }

    /// The URL without credentials.
    pub fn name(&self) -> String {
        let (scheme, host, port) = (self.url.scheme(), self.url.host(), self.url.port());
        if host.contains(':') && !host.starts_with('[') {
            return format!("{scheme}://[{host}]:{port}");
        }
        format!("{scheme}://{host}:{port}")
    }

    /// The host for which its certificate must be valid.
    pub fn tls_name(&self) -> &str {
        match &self.announced_by {
            Some(entrance) if self.url.host().parse::<IpAddr>().is_ok() => entrance.url.host(),
            _ => self.url.host(),
        }
    }

    /// Whether the server with this INFO may get credentials.
    pub fn accepts(&self, info: &ServerInfo) -> bool {
        self.announced_by
            .as_ref()
            .is_none_or(|entrance| info.cluster.is_some() && info.cluster == entrance.cluster)
    }
}

/// All known servers, in a random order, so that many clients use them evenly.
pub(crate) struct Paths {
    mode: AnnouncedServers,
    configured: Vec<ServerAddr>,
    announced: Vec<ServerAddr>,
    entrance: Option<Arc<Entrance>>,
}

impl Paths {
    pub fn new(
        mut configured: Vec<ServerAddr>,
        mode: Option<AnnouncedServers>,
    ) -> Result<Self, Error> {
        let of_environment =
            || AnnouncedServers::read(MODE_VARIABLE, &variable(MODE_VARIABLE).unwrap_or_default());
        configured.shuffle(&mut rand::rng());
        Ok(Self {
            mode: mode.map_or_else(of_environment, Ok)?,
            configured,
            announced: Vec::new(),
            entrance: None,
        })
    }

    /// The configured addresses, then the announced ones.
    pub fn addresses(&self) -> Vec<Address> {
        let configured = self.configured.iter().map(|url| Address {
            url: url.clone(),
            announced_by: None,
        });
        let others = self
            .announced
            .iter()
            .filter(|url| !self.configured.iter().any(|each| is_same(each, url)));
        configured
            .chain(others.map(|url| Address {
                url: url.clone(),
                announced_by: self.entrance.clone(),
            }))
            .collect()
    }

    /// The address for a suggested move, if the client may follow it. Other clients can publish to the inbox too.
    pub fn suggested(&self, text: &str) -> Option<Address> {
        let entrance = self
            .entrance
            .as_ref()
            .filter(|entrance| entrance.may_follow.happened())?;
        let wanted = announced_url(&entrance.url, text)?;
        self.addresses()
            .into_iter()
            .find(|each| is_same(&each.url, &wanted))
    }

    /// The entrance, if it is not known to be direct, and this matters.
    pub fn undecided(&self) -> Option<Arc<Entrance>> {
        self.entrance
            .clone()
            .filter(|entrance| !entrance.may_follow.happened() && !self.announced.is_empty())
    }

    /// The client has logged in at a configured address.
    pub fn on_entered(
        &mut self,
        url: ServerAddr,
        remote: SocketAddr,
        has_tls: bool,
        info: &ServerInfo,
    ) {
        let entrance = Entrance {
            url,
            remote,
            cluster: info.cluster.clone(),
            has_tls,
            may_follow: Event::new(),
        };
        if self.mode == AnnouncedServers::Follow {
            entrance.may_follow.set();
        }
        self.entrance = Some(Arc::new(entrance));
        self.announced.clear();
        self.on_info(info);
    }

    /// Remember what the connection in use announces. Names are resolved now, because that of a failed broker can disappear.
    pub fn on_info(&mut self, info: &ServerInfo) {
        let Some(entrance) = &self.entrance else {
            return;
        };
        if self.mode == AnnouncedServers::Ignore || info.connect_urls.is_empty() {
            return;
        }
        let mut urls: Vec<_> = info
            .connect_urls
            .iter()
            .filter_map(|text| announced_url(&entrance.url, text))
            .collect();
        let is_entrance = |url: &ServerAddr| {
            is_same(url, &entrance.url) || url.host().parse() == Ok(entrance.remote.ip())
        };
        let with_same_port = urls
            .iter()
            .filter(|url| url.port() == entrance.remote.port());
        if with_same_port.clone().any(is_entrance) {
            entrance.may_follow.set();
        }
        if !entrance.may_follow.happened() {
            for url in with_same_port.filter(|url| !self.announced.contains(url)) {
                tokio::spawn(look_for(entrance.clone(), url.clone()));
            }
        }
        urls.shuffle(&mut rand::rng());
        self.announced = urls;
    }

    /// Try this server last in its group.
    pub fn avoid(&mut self, lost: &ServerAddr) {
        self.configured.sort_by_key(|url| is_same(url, lost));
        self.announced.sort_by_key(|url| is_same(url, lost));
    }
}

async fn look_for(entrance: Arc<Entrance>, announced: ServerAddr) {
    if announced
        .socket_addrs()
        .await
        .is_ok_and(|mut found| found.any(|each| each == entrance.remote))
    {
        entrance.may_follow.set();
    }
}

/// An announced `host:port` has the transport of the configured address.
fn announced_url(configured: &ServerAddr, text: &str) -> Option<ServerAddr> {
    if text.is_empty() || text.contains(['/', '@']) {
        return None;
    }
    format!("{}://{text}", configured.scheme()).parse().ok()
}

fn is_same(first: &ServerAddr, second: &ServerAddr) -> bool {
    first.host().eq_ignore_ascii_case(second.host()) && first.port() == second.port()
}
