//! `pgraft etcd`: runs a node with the command-line flags of etcd, for scripts that start etcd. A
//! link with the name `etcd` to this program does the same.

mod encryption;
mod flags;
mod given;
#[cfg(test)]
mod reference;
mod serving;
mod urls;

use std::ffi::OsString;
use std::path::Path;

use clap::Parser;

use super::{Error, serve};

use flags::Meaning;
use given::Given;

#[derive(Parser)]
struct Translated {
    #[command(flatten)]
    arguments: serve::Arguments,
}

/// Inserts the command `etcd` into the arguments if the program was started by this name.
pub(super) fn with_command(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.collect();
    let program = arguments.first().map(Path::new).and_then(Path::file_name);
    if program.is_some_and(|name| name == "etcd") {
        arguments.insert(1, "etcd".into());
    }
    arguments
}

pub(super) fn run(words: &[String]) -> Result<(), Error> {
    let given = Given::from_words(words).map_err(Error::Other)?;
    if given.0.contains_key("version") {
        // Scripts look for the second line.
        println!("pgraft {}\netcd Version: {}", pgraft_version::NUMBER, pgraft_etcd::VERSION);
        println!("Git SHA: {}", pgraft_version::commit());
        return Ok(());
    }
    let mut given = given.complete(std::env::vars_os()).map_err(Error::Other)?;
    add_defaults(&mut given).map_err(Error::Other)?;
    let arguments = translate(&given).map_err(Error::Other)?;
    for warning in warnings(&given).map_err(Error::Other)? {
        eprintln!("pgraft etcd: {warning}");
    }
    let translated =
        Translated::try_parse_from(arguments).map_err(|error| Error::Other(error.to_string()))?;
    serve::run(&translated.arguments.adjusted_by(given))
}

/// Adds etcd's defaults, and replaces the flags that only the first start needs.
fn add_defaults(given: &mut Given) -> Result<(), String> {
    let name = given.0.entry("name".to_owned()).or_insert_with(|| "default".to_owned()).clone();
    for (flag, default) in [
        ("data-dir", format!("{name}.etcd")),
        ("listen-peer-urls", "http://localhost:2380".to_owned()),
        ("listen-client-urls", "http://localhost:2379".to_owned()),
    ] {
        given.0.entry(flag.to_owned()).or_insert(default);
    }
    let listen = urls::for_peers(given)?;
    if Path::new(given.text("data-dir").unwrap_or_default()).join("raft.db").exists() {
        // The addresses of the others still help a node that has received nothing yet.
        let mut members = urls::members(given).unwrap_or_default();
        if members.iter().all(|(member, _)| *member != name) {
            let own = urls::of(given, "initial-advertise-peer-urls").unwrap_or_default();
            members = vec![(name, own.into_iter().next().unwrap_or(listen))];
        }
        given.set("initial-cluster", &listed(&members));
        given.0.remove("initial-advertise-peer-urls");
        given.0.remove("initial-cluster-state");
    } else if given.text("initial-cluster").is_none() {
        let own = given.list("initial-advertise-peer-urls").into_iter().next();
        let own = own.unwrap_or_else(|| "localhost:2380".to_owned());
        given.set("initial-cluster", &format!("{name}={own}"));
    }
    Ok(())
}

fn listed(members: &[(String, urls::Url)]) -> String {
    let entries = members.iter().map(|(name, url)| format!("{name}={}", url.address));
    entries.collect::<Vec<_>>().join(",")
}

/// The arguments of `pgraft node`.
///
/// # Errors
/// One line for each flag that is unknown or cannot be obeyed.
fn translate(given: &Given) -> Result<Vec<String>, String> {
    let (mut arguments, mut errors) = (vec!["pgraft".to_owned()], Vec::new());
    for (flag, value) in &given.0 {
        match flags::find(flag) {
            Some((_, Meaning::Setting(own) | Meaning::Switch(own))) => {
                arguments.push(format!("{own}={}", own_value(given, flag, value)?));
            }
            Some((_, other)) => {
                errors.extend(
                    other.obstacle(value).map(|why| format!("cannot obey --{flag}={value}: {why}")),
                );
            }
            None => errors.push(format!("the flag --{flag} is unknown; correct or remove it")),
        }
    }
    if errors.is_empty() { Ok(arguments) } else { Err(errors.join("\n")) }
}

/// The value of a flag, as `pgraft node` needs it.
fn own_value(given: &Given, flag: &str, value: &str) -> Result<String, String> {
    Ok(match (flag, value) {
        ("listen-peer-urls", _) => urls::for_peers(given)?.address,
        ("listen-client-urls" | "advertise-client-urls", _) => {
            urls::of(given, flag)?.into_iter().map(|url| url.address).collect::<Vec<_>>().join(",")
        }
        ("initial-cluster", _) => listed(&urls::members(given)?),
        // A member that names etcd's default must agree with one that does not.
        ("initial-cluster-token", "etcd-cluster" | "") => "pgraft".to_owned(),
        // etcd turns off the quota with a negative number, pgraft with 0.
        ("quota-backend-bytes", _) if value.starts_with('-') => "0".to_owned(),
        ("log-level", "panic" | "fatal") => "error".to_owned(),
        _ => value.to_owned(),
    })
}

fn warnings(given: &Given) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    for flag in given.0.keys() {
        if let Some((_, Meaning::Harmless(why))) = flags::find(flag) {
            warnings.push(format!("--{flag} has no effect: {why}"));
        }
    }
    if given.list("listen-peer-urls").len() > 1 {
        let address = urls::for_peers(given)?.address;
        warnings.push(format!("of --listen-peer-urls, only {address} is used"));
    }
    if serving::options(given)?.request_bytes_max > serving::REQUEST_BYTES_MAX {
        let most = serving::REQUEST_BYTES_MAX;
        warnings.push(format!("--max-request-bytes is lowered to {most}, the limit of pgraft"));
    }
    let clients = urls::of(given, "listen-client-urls")?;
    let plain = clients.iter().filter(|url| url.is_encrypted == Some(false));
    for url in plain.filter(|_| given.text("cert-file").is_some()) {
        warnings.push(format!("http://{} is not encrypted, and needs no certificate", url.address));
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(flags: &str) -> Result<Vec<String>, String> {
        let words: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        let mut given = Given::from_words(&words)?;
        add_defaults(&mut given)?;
        translate(&given)
    }

    #[test]
    fn the_flags_of_etcd_become_those_of_pgraft() {
        let flags = "--name n1 --auto-tls -data-dir=/d --unsafe-no-fsync --snapshot-count 100 \
                     --quota-backend-bytes -1 --auto-compaction-retention 1 \
                     --listen-client-urls http://127.0.0.1:1,HTTP://10.0.0.1:1 \
                     --listen-peer-urls http://localhost:2,http://10.0.0.1:2 \
                     --initial-cluster n2=https://b:2,n1=https://a:2,n1=https://c:2,=https://d:2";
        let arguments = translated(flags).unwrap();
        let expected = [
            "pgraft",
            "--auto-compaction-retention=1",
            "--data-dir=/d",
            "--initial-cluster=n1=a:2,n2=b:2",
            "--client-address=127.0.0.1:1,10.0.0.1:1",
            "--listen-address=10.0.0.1:2",
            "--name=n1",
            "--quota-backend-bytes=0",
        ];
        assert_eq!(arguments, expected);
        assert!(Translated::try_parse_from(arguments).is_ok());
        assert!(translated("name").is_err());
        let started = ["/bin/etcd", "--name", "x"].map(OsString::from);
        assert_eq!(with_command(started.into_iter())[1], "etcd");
    }

    #[test]
    fn a_flag_is_ignored_only_with_a_value_that_restricts_nothing() {
        for (flag, harmless, restricting) in [
            ("auth-token-ttl", "", "300"),
            ("host-whitelist", "*", "a.example"),
            ("force-new-cluster", "False", "true"),
        ] {
            translated(&format!("--{flag}={harmless}")).unwrap();
            let error = translated(&format!("--{flag} {restricting}")).unwrap_err();
            assert!(error.starts_with(&format!("cannot obey --{flag}={restricting}: ")), "{error}");
        }
        translated("--experimental-initial-corrupt-check --backend-batch-limit 1").unwrap();
        let errors = translated("--client-cert-auht --experimental-cert-file a").unwrap_err();
        assert_eq!(errors.matches("is unknown").count(), 2, "{errors}");
    }
}
