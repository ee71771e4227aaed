//! Serves etcd's API. It runs on its own thread, so that large requests and encryption do not delay
//! the driver. Its requests go through the gateway, like those from the Unix socket.

mod backend;
mod connections;

use std::sync::Arc;

use pgraft_etcd::{Api, Permissions};
use pgraft_monitor::Measurements;
use tokio::sync::oneshot;

use crate::clients::gateway::Gateway;
use crate::clients::gateway::other_runtime::RemoteGateway;
use crate::clients::monitoring::MonitoredNode;
use crate::environment::Environment;
use crate::node::settings::Settings;

use backend::Backend;
pub(crate) use backend::Identity;

/// The running server. It stops when this is dropped.
pub(crate) struct EtcdServer {
    _stop: oneshot::Sender<()>,
}

/// Starts the server. `None`: the setting `client_address` is empty.
///
/// # Errors
/// When the system cannot start a thread.
pub(crate) fn start(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    identity: Identity,
    gateway: Gateway,
    measurements: Measurements,
) -> Result<Option<EtcdServer>, String> {
    let addresses = settings.listeners().map_err(|error| error.to_string())?;
    if addresses.is_empty() {
        return Ok(None);
    }
    let encryption = gateway.client_encryption().clone();
    let remote = RemoteGateway::new(gateway);
    let monitored = MonitoredNode(remote.clone());
    let (name, data_dir) = (settings.name.clone(), settings.data_dir.clone());
    let backend = Backend::new(env, settings, identity, remote);
    let names_users = settings.certificates_name_users;
    let options = settings.etcd.as_ref().map(|etcd| etcd.api).unwrap_or_default();
    let simulated = env.etcd_clients();
    let is_simulated = simulated.is_some();
    let (stop, stopped) = oneshot::channel::<()>();
    let serve = async move {
        let backend = Arc::new(backend);
        let permissions = Arc::new(Permissions::new(backend.clone()));
        let api = Api::new(backend, permissions, options);
        let calls = Arc::clone(&measurements.calls);
        let pages = pgraft_monitor::routes(monitored, name, data_dir, measurements);
        let connections = match simulated {
            Some(net) => connections::accept_from(net, addresses),
            None => connections::accept(addresses, &encryption, names_users),
        };
        tokio::select! {
            biased;
            () = pgraft_etcd::serve(api, pages, calls, connections) => {}
            _ = stopped => {}
        }
    };
    if is_simulated {
        tokio::spawn(serve);
        return Ok(Some(EtcdServer { _stop: stop }));
    }
    on_own_thread(serve)?;
    Ok(Some(EtcdServer { _stop: stop }))
}

/// Starts a server that answers every request with `reason`. `None` as for [`start`], and in a
/// simulation.
///
/// # Errors
/// When the system cannot start a thread.
pub(crate) fn refuse(
    env: &Arc<dyn Environment>,
    settings: &Settings,
    reason: String,
) -> Result<Option<EtcdServer>, String> {
    let addresses = settings.listeners().map_err(|error| error.to_string())?;
    if addresses.is_empty() || env.etcd_clients().is_some() {
        return Ok(None);
    }
    let (encryption, (stop, stopped)) = (env.client_encryption(), oneshot::channel::<()>());
    on_own_thread(async move {
        let connections = connections::accept(addresses, &encryption, false);
        tokio::select! {
            biased;
            () = pgraft_etcd::refuse(reason, connections) => {}
            _ = stopped => {}
        }
    })?;
    Ok(Some(EtcdServer { _stop: stop }))
}

fn on_own_thread(serve: impl Future<Output = ()> + Send + 'static) -> Result<(), String> {
    let thread = |error: std::io::Error| format!("start the API for clients of etcd: {error}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(thread)?;
    let work = move || {
        runtime.block_on(serve);
        // Open streams end here. Their clients connect to another node.
        runtime.shutdown_background();
    };
    std::thread::Builder::new().name("pgraft-etcd".to_owned()).spawn(work).map_err(thread)?;
    Ok(())
}
