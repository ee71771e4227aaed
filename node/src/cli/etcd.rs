//! `pgraft etcd`: runs a node with the command-line flags of etcd, for scripts that start etcd. A
//! link with the name `etcd` to this program does the same.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use clap::Parser;

use super::{Error, serve};

/// Flags of etcd, and the flags of `pgraft node` with the same meaning.
const FLAGS: [(&str, &str); 21] = [
    ("name", "--name"),
    ("data-dir", "--data-dir"),
    ("listen-peer-urls", "--listen-address"),
    ("listen-client-urls", "--client-address"),
    ("advertise-client-urls", "--advertise-client-address"),
    ("initial-cluster", "--initial-cluster"),
    ("initial-cluster-state", "--initial-cluster-state"),
    ("initial-cluster-token", "--initial-cluster-token"),
    ("heartbeat-interval", "--heartbeat-interval"),
    ("election-timeout", "--election-timeout"),
    ("cert-file", "--cert-file"),
    ("key-file", "--key-file"),
    ("trusted-ca-file", "--trusted-ca-file"),
    ("client-cert-auth", "--client-cert-auth"),
    ("peer-cert-file", "--peer-cert-file"),
    ("peer-key-file", "--peer-key-file"),
    ("peer-trusted-ca-file", "--peer-trusted-ca-file"),
    ("log-level", "--log-level"),
    ("quota-backend-bytes", "--quota-backend-bytes"),
    ("auto-compaction-retention", "--auto-compaction-retention"),
    ("auto-compaction-mode", "--auto-compaction-mode"),
];

/// The only flag in [`FLAGS`] that can be given without a value.
const BOOLEAN_FLAG: &str = "client-cert-auth";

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

pub(super) fn run(flags: &[String]) -> Result<(), Error> {
    let mut given = read(flags)?;
    if given.contains_key("version") {
        println!("pgraft {}", env!("CARGO_PKG_VERSION"));
        return Ok(());
    }
    for (variable, value) in std::env::vars_os() {
        let (Ok(variable), Ok(value)) = (variable.into_string(), value.into_string()) else {
            continue;
        };
        // etcd ignores empty variables, too.
        if let Some(name) = variable.strip_prefix("ETCD_").filter(|_| !value.is_empty()) {
            given.entry(name.to_lowercase().replace('_', "-")).or_insert(value);
        }
    }
    if given.contains_key("config-file") {
        let why = "pgraft cannot read a configuration file of etcd; use flags or variables";
        return Err(Error::Other(why.to_owned()));
    }
    let (arguments, ignored) = translate(given);
    for flag in ignored {
        eprintln!("pgraft etcd: --{flag} has no effect, because pgraft has no such setting");
    }
    let translated =
        Translated::try_parse_from(arguments).map_err(|error| Error::Other(error.to_string()))?;
    serve::run(&translated.arguments)
}

/// Reads flags in the forms that Go programs accept: `--name x`, `-name x` and `--name=x`.
fn read(flags: &[String]) -> Result<BTreeMap<String, String>, Error> {
    let (mut given, mut rest) = (BTreeMap::new(), flags.iter().peekable());
    // Values can be negative numbers.
    let is_flag = |text: &&String| {
        text.strip_prefix('-').is_some_and(|name| !name.starts_with(|c: char| c.is_ascii_digit()))
    };
    while let Some(flag) = rest.next() {
        let Some(name) = flag.strip_prefix('-').map(|name| name.trim_start_matches('-')) else {
            return Err(Error::Other(format!("\"{flag}\" is not a flag of etcd")));
        };
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None if name == BOOLEAN_FLAG => (name, "true".to_owned()),
            // etcd has many other flags, some without a value.
            None if !FLAGS.iter().any(|(known, _)| *known == name)
                && rest.peek().is_none_or(is_flag) =>
            {
                (name, "true".to_owned())
            }
            None => {
                let value = rest.next();
                let value = value.ok_or_else(|| Error::Other(format!("{flag} needs a value")))?;
                (name, value.clone())
            }
        };
        given.insert(name.to_owned(), value);
    }
    Ok(given)
}

/// The arguments of `pgraft node`, and the flags that it does not have.
fn translate(mut given: BTreeMap<String, String>) -> (Vec<String>, Vec<String>) {
    let name = given.entry("name".to_owned()).or_insert_with(|| "default".to_owned()).clone();
    for (flag, default) in [
        ("data-dir", format!("{name}.etcd")),
        ("initial-cluster", format!("{name}=http://localhost:2380")),
        ("listen-peer-urls", "http://localhost:2380".to_owned()),
        ("listen-client-urls", "http://localhost:2379".to_owned()),
    ] {
        given.entry(flag.to_owned()).or_insert(default);
    }
    // etcd turns off the quota with a negative number, pgraft with 0.
    if let Some(quota) = given.get_mut("quota-backend-bytes").filter(|it| it.starts_with('-')) {
        "0".clone_into(quota);
    }
    let (mut arguments, mut ignored) = (vec!["pgraft".to_owned()], Vec::new());
    for (flag, value) in given {
        match FLAGS.iter().find(|(etcd, _)| *etcd == flag) {
            Some((_, own)) => {
                let value = value.replace("https://", "").replace("http://", "");
                arguments.push(format!("{own}={value}"));
            }
            None => ignored.push(flag),
        }
    }
    (arguments, ignored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_of_etcd_become_those_of_pgraft() {
        let flags = "--name n1 --auto-tls -data-dir=/d --unsafe-no-fsync --snapshot-count 100 \
                     --quota-backend-bytes -1 --auto-compaction-retention 1 \
                     --listen-client-urls http://127.0.0.1:1,http://10.0.0.1:1 \
                     --initial-cluster n1=https://10.0.0.1:2380";
        let flags: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        let (arguments, ignored) = translate(read(&flags).ok().unwrap());
        let expected = [
            "pgraft",
            "--auto-compaction-retention=1",
            "--data-dir=/d",
            "--initial-cluster=n1=10.0.0.1:2380",
            "--client-address=127.0.0.1:1,10.0.0.1:1",
            "--listen-address=localhost:2380",
            "--name=n1",
            "--quota-backend-bytes=0",
        ];
        assert_eq!(arguments, expected);
        assert_eq!(ignored, ["auto-tls", "snapshot-count", "unsafe-no-fsync"]);
        assert!(Translated::try_parse_from(arguments).is_ok());
        assert!(read(&["name".to_owned()]).is_err());
        let started = ["/bin/etcd", "--name", "x"].map(OsString::from);
        assert_eq!(with_command(started.into_iter())[1], "etcd");
    }
}
