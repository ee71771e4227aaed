//! Asks the members of a running cluster to accept this node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pgraft_membership::{Member, Role};
use pgraft_store::Identity;
use pgraft_transport::{AnyNet, EncryptionSetting, Local, Timing};
use tokio::task::JoinSet;

use crate::environment::Environment;
use crate::node::genesis::Genesis;
use crate::node::join_protocol::{JoinRequest, Welcome};
use crate::node::settings::Settings;

/// Pause before the same address is asked again.
const RETRY_MS: u64 = 500;

/// For each address that was asked: the last reason why it did not accept this node.
#[derive(Clone, Default)]
pub(crate) struct Refusals {
    reasons: Arc<Mutex<BTreeMap<String, String>>>,
    /// If present, the node itself refuses every cluster but that of this take-over.
    take_over: Option<u64>,
}

impl Refusals {
    pub(crate) fn of_all_but(take_over: Option<u64>) -> Refusals {
        Refusals { take_over, ..Refusals::default() }
    }

    fn check(&self, welcome: Bytes) -> Result<Bytes, String> {
        let found = || Genesis::decode(&Welcome::decode(&welcome).ok()?.genesis).ok()?.take_over;
        match self.take_over.is_none() || found() == self.take_over {
            true => Ok(welcome),
            false => Err("its cluster has been replaced by a take-over".to_owned()),
        }
    }

    /// Returns whether this is another reason than before.
    fn note(&self, address: &str, why: &str) -> bool {
        let mut reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        reasons.insert(address.to_owned(), why.to_owned()).as_deref() != Some(why)
    }
}

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reasons = self.reasons.lock().unwrap_or_else(PoisonError::into_inner);
        let reasons: Vec<String> = reasons.iter().map(|(at, why)| format!("{at}: {why}")).collect();
        match reasons.is_empty() {
            true => f.write_str("no member has answered in time"),
            false => f.write_str(&reasons.join("; ")),
        }
    }
}

fn token_of(settings: &Settings) -> Bytes {
    Bytes::from(settings.initial_cluster_token.clone())
}

/// Asks the members at the addresses `known` and in the settings until one of them accepts this
/// node. `incarnation` is 0 if raft.db does not exist yet.
pub(crate) async fn ask_to_join(
    env: &dyn Environment,
    settings: &Settings,
    known: &[String],
    incarnation: u128,
) -> Result<Welcome, String> {
    ask_members(env, settings, known, incarnation, None, &Refusals::default()).await
}

/// Like [`ask_to_join`]. `replaces` is the field of the [`JoinRequest`].
///
/// All addresses are asked at the same time, because a member that is down or still starting does
/// not answer.
pub(crate) async fn ask_members(
    env: &dyn Environment,
    settings: &Settings,
    known: &[String],
    incarnation: u128,
    replaces: Option<String>,
    refusals: &Refusals,
) -> Result<Welcome, String> {
    let members = settings.members().map_err(|error| error.to_string())?;
    let own = members.iter().find(|member| member.name == settings.name);
    let own = own.expect("validate() found it").address.to_string();
    let (token, address) = (settings.initial_cluster_token.clone(), own.clone());
    let request = JoinRequest { token, address, incarnation, replaces }.encode();
    let named = members.iter().map(|member| member.address.to_string());
    let mut addresses: Vec<String> = known.iter().cloned().chain(named).collect();
    addresses.retain(|address| *address != own);
    if addresses.is_empty() {
        return Err(format!(
            "initial_cluster names no other member than {own} to ask; start the other members, or \
             add one to that setting and start again"
        ));
    }
    addresses.sort_unstable();
    addresses.dedup();
    let mut asking = JoinSet::new();
    for address in addresses {
        let (token, request) = (token_of(settings), request.clone());
        asking.spawn(ask(env.peers(), env.encryption(), address, token, request, refusals.clone()));
    }
    let welcome = asking.join_next().await.expect("at least one address is asked");
    let welcome = welcome.map_err(|error| error.to_string())?;
    Welcome::decode(&welcome).map_err(|error| error.to_string())
}

/// Asks the node at `address` until it accepts this node. Logs the reason of a refusal when it
/// changes.
async fn ask(
    net: AnyNet,
    encryption: EncryptionSetting,
    address: String,
    token: Bytes,
    request: Bytes,
    refusals: Refusals,
) -> Bytes {
    loop {
        let wait = Timing::default().join;
        let (token, request, encryption) = (token.clone(), request.clone(), encryption.get());
        let asked = pgraft_transport::join(&net, &address, token, request, wait, &encryption).await;
        match asked.map_err(|error| error.to_string()).and_then(|it| refusals.check(it)) {
            Ok(welcome) => return welcome,
            Err(why) => {
                if refusals.note(&address, &why) {
                    tracing::warn!(peer = address, why, "this node cannot join yet; trying again");
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
    }
}

/// Asks the other `members` until one says that the removal of `own` is complete. `None` if there
/// are none. A node of release 1.2.0 says so as soon as it has applied the removal.
pub(crate) async fn ask_until_removed(
    env: &dyn Environment,
    token: &str,
    own: &Member,
    members: &[Member],
) -> Option<()> {
    let (Member { id, incarnation, .. }, token) = (own.clone(), token.to_owned());
    let request = JoinRequest { token, address: String::new(), incarnation, replaces: None };
    let mut asking = JoinSet::new();
    for other in members.iter().filter(|it| it.id != id && it.role != Role::Gone) {
        let (net, encryption) = (env.peers(), env.encryption().get());
        let (address, request) = (other.address.clone(), request.clone());
        asking.spawn(async move {
            let wait = Timing::default().join;
            loop {
                let (token, body) = (request.token.clone().into(), request.encode());
                let asked = pgraft_transport::join(&net, &address, token, body, wait, &encryption);
                let welcome = asked.await.ok().and_then(|it| Welcome::decode(&it).ok());
                if welcome.is_some_and(|it| it.members().iter().all(|member| member.id != id)) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
            }
        });
    }
    asking.join_next().await?.ok()
}

/// This node's identity, as the transport needs it for handshakes.
pub(crate) fn local(
    env: &dyn Environment,
    settings: &Settings,
    identity: &Identity,
) -> Result<Local, String> {
    Ok(Local {
        cluster: identity.cluster,
        genesis_hash: identity.genesis_hash,
        node: identity.node,
        incarnation: identity.incarnation,
        token: if settings.etcd.is_some() { Bytes::new() } else { token_of(settings) },
        seed: env.random()?,
        timing: Timing::default(),
        encryption: env.encryption(),
    })
}
