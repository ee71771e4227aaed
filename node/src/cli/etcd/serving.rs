//! The settings that `pgraft node` does not have: its ports for clients, and their limits.

use std::time::Duration;

use pgraft_node::settings::{EtcdSettings, Listener, Options, Port, Settings, units};

use super::encryption::{self, CLIENT_FLAGS};
use super::given::Given;
use super::urls;
use crate::serve::Adjust;

/// The highest value of `--max-request-bytes` that is obeyed.
pub(super) const REQUEST_BYTES_MAX: usize = pgraft_kv::VALUE_BYTES_MAX;

impl Adjust for Given {
    fn adjust(&self, settings: &mut Settings) -> Result<(), String> {
        let (api, listeners) = (options(self)?, listeners(self, settings)?);
        let api =
            Options { request_bytes_max: api.request_bytes_max.min(REQUEST_BYTES_MAX), ..api };
        encryption::choose(self, settings)?;
        let client_urls = client_urls(self, settings)?.join(",");
        settings.etcd = Some(EtcdSettings { api, listeners, client_urls });
        Ok(())
    }
}

fn listeners(given: &Given, settings: &Settings) -> Result<Vec<Listener>, String> {
    let first = if given.text(CLIENT_FLAGS[1]).is_some() { Port::Grpc } else { Port::All };
    let mut listeners = Vec::new();
    for (flag, port) in CLIENT_FLAGS.into_iter().zip([first, Port::Http, Port::Metrics]) {
        for url in urls::of(given, flag)? {
            let address = settings.listening(&url.address);
            let address = address.map_err(|why| format!("--{flag}={}: {why}", url.address))?;
            listeners.push(Listener { address, is_plain: url.is_encrypted == Some(false), port });
        }
    }
    Ok(listeners)
}

/// The advertised URLs, or else the first one at which the node listens.
fn client_urls(given: &Given, settings: &Settings) -> Result<Vec<String>, String> {
    let mut urls = urls::of(given, "advertise-client-urls")?;
    if urls.is_empty() {
        let address = settings.client_address_for_others();
        let first = urls::of(given, CLIENT_FLAGS[0])?.into_iter().next();
        urls.extend(first.map(|first| urls::Url { address, ..first }));
    }
    let has_files = settings.certificates.for_clients().is_ok_and(|files| files.is_some());
    let text = |url: &urls::Url| {
        let scheme = if url.is_encrypted.unwrap_or(has_files) { "https" } else { "http" };
        let address =
            settings.listening(&url.address).map(|it| settings.for_others(it).to_string());
        format!("{scheme}://{}", address.unwrap_or_else(|_| url.address.clone()))
    };
    Ok(urls.iter().map(text).collect())
}

pub(super) fn options(given: &Given) -> Result<Options, String> {
    let usual = Options::default();
    let size = |flag| given.parsed(flag, "a number", |value| value.parse::<usize>().ok());
    // In YAML, it is a number of nanoseconds.
    let duration =
        |it: &str| it.parse().ok().map(Duration::from_nanos).or_else(|| units::duration(it));
    let interval = given.parsed("watch-progress-notify-interval", "a time such as 5s", duration)?;
    let cost = |value: &str| value.parse().ok().filter(|cost| (4..=31).contains(cost));
    let streams = size("max-concurrent-streams")?.and_then(|number| u32::try_from(number).ok());
    Ok(Options {
        progress_interval: interval
            .filter(|interval| !interval.is_zero())
            .map_or(usual.progress_interval, |it| it.max(Duration::from_millis(100))),
        request_bytes_max: size("max-request-bytes")?.unwrap_or(usual.request_bytes_max),
        txn_ops_max: size("max-txn-ops")?.unwrap_or(usual.txn_ops_max),
        streams_max: streams.filter(|number| (1..u32::MAX).contains(number)),
        bcrypt_cost: given.parsed("bcrypt-cost", "4 to 31", cost)?.unwrap_or(usual.bcrypt_cost),
        serves_json: given.switch("enable-grpc-gateway")?.unwrap_or(usual.serves_json),
    })
}
