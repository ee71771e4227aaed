//! `pgraft run --check`: makes the checks of a start, and prints the settings for other programs.

use std::net::TcpListener;
use std::time::Duration;

use pgraft_client::Client;
use pgraft_node::{DataDirError, Node, StartError};
use pgraft_run::Run;
use pgraft_run_types::config::{login_query, snapshot_warning};
use pgraft_run_types::control::{self, Request, Response};
use pgraft_tls::{Audience, Tls};
use serde_json::json;

use super::settings::All;
use crate::{Connection, Error};

pub(super) fn run(connection: &Connection, all: All) -> Result<(), Error> {
    let All { node, mut options, http_address, overridden } = all;
    let other = |error: &dyn std::error::Error| Error::Other(error.to_string());
    let is_running = match Node::check(&node) {
        Err(StartError::DataDir(DataDirError::InUse(_))) => true,
        checked => checked.map(|()| false).map_err(|error| other(&error))?,
    };
    let addresses = [
        ("listen_address", Some(node.listen().map_err(|error| other(&error))?.to_string())),
        ("gate_address", Some(options.gate_address.clone())),
        ("http_address", http_address.map(|it| it.to_string())),
    ];
    let members = node.members().map_err(|error| other(&error))?;
    let members = Vec::from_iter(members.iter().map(|it| format!("{}={}", it.name, it.address)));
    let mut values = json!({
        "name": options.name,
        "founder": options.first_members.first(),
        "site": Some(&options.place.site).filter(|it| !it.is_empty()),
        "zone": Some(&options.place.zone).filter(|it| !it.is_empty()),
        "initial_cluster": members.join(","),
        "data_dir": options.data_dir.to_string_lossy(),
        "pgdata": options.pgdata.to_string_lossy(),
        "overridden": (!overridden.is_empty()).then(|| overridden.join(", ")),
    });
    for (setting, address) in addresses {
        if let Some(address) = address.as_ref().filter(|_| !is_running) {
            let used = |error| format!("listen at {address} (setting {setting}): {error}");
            TcpListener::bind(address).map_err(used).map_err(Error::Other)?;
        }
        values[setting] = json!(address);
    }
    let (bindir, major) = Run::check(&mut options).map_err(Error::Other)?;
    let words = Vec::from_iter(options.postgres_options.iter().map(|it| it.to_string_lossy()));
    values["bindir"] = json!(bindir.to_string_lossy());
    values["postgres_version"] = json!(major.to_string());
    values["postgres_options"] = json!((!words.is_empty()).then(|| words.join(" ")));
    // Only a running PostgreSQL can say what its databases need.
    if let Ok(Response::Servers(own)) =
        control::ask(&options.data_dir, &Request::Own, Duration::from_secs(2))
    {
        let defects = own.servers.iter().flat_map(|it| &it.health.defects);
        defects.for_each(|defect| eprintln!("warning: {}", defect.text));
    }
    if options.serves_etcd {
        let client = Client::connect(&node.socket, Duration::from_secs(1));
        let answer = client.and_then(|mut it| it.ask(login_query())).ok();
        snapshot_warning(&[&options.name], answer).inspect(|text| eprintln!("{text}"));
    }
    if let Some(files) = options.certificates.clone() {
        values["cert_file"] = json!(files.cert_file.to_string_lossy());
        values["key_file"] = json!(files.key_file.to_string_lossy());
        values["trusted_ca_file"] = json!(files.trusted_ca_file.to_string_lossy());
        let tls = Tls::load(files).map_err(|error| other(&error))?;
        if let Some(warning) = crate::cert::warning(tls.expires(Audience::Nodes)) {
            eprintln!("warning: {warning}");
        }
    }
    let pairs = values.as_object().into_iter().flatten();
    let lines = pairs.filter_map(|(name, value)| Some(format!("{name:17}{}\n", value.as_str()?)));
    connection.print(&values, &(lines.collect::<String>() + "the settings are valid"));
    Ok(())
}
