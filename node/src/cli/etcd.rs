//! `pgraft etcd`: runs a node with the command-line flags of etcd, for scripts that start etcd. A
//! link with the name `etcd` to this program does the same.

mod demands;
mod flags;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use clap::Parser;

use super::{Error, serve};

use flags::{Meaning, meaning};

/// Variables with the prefix `ETCD_` that are no flags. Images and scripts for etcd set them.
const OTHER_VARIABLES: [&str; 3] = ["VERSION", "VER", "UNSUPPORTED_ARCH"];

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
    for (flag, value) in variables(std::env::vars_os()).map_err(Error::Other)? {
        given.entry(flag).or_insert(value);
    }
    let demands = demands::of(&given);
    let (arguments, ignored) = translate(given).map_err(Error::Other)?;
    for flag in ignored {
        eprintln!("pgraft etcd: --{flag} has no effect, because pgraft has no such setting");
    }
    let translated =
        Translated::try_parse_from(arguments).map_err(|error| Error::Other(error.to_string()))?;
    serve::run(&translated.arguments.demanding(demands))
}

/// The flags that environment variables stand for, with their values.
fn variables(
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<(String, String)>, String> {
    let mut flags = Vec::new();
    // etcd ignores empty variables, too.
    for (variable, value) in environment.filter(|(_, value)| !value.is_empty()) {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix("ETCD_") else { continue };
        if OTHER_VARIABLES.contains(&name) || describes_a_service(name) {
            continue;
        }
        let flag = name.to_lowercase().replace('_', "-");
        if meaning(&flag).is_none() {
            return Err(format!(
                "the variable {variable} is unknown; correct its name, or unset it"
            ));
        }
        flags.push((flag, value.into_string().map_err(|_| format!("{variable} is not UTF-8"))?));
    }
    Ok(flags)
}

/// Whether Kubernetes sets this variable for a service, for example `ETCD_SERVICE_HOST` or
/// `ETCD_CLIENT_PORT_2379_TCP`.
fn describes_a_service(name: &str) -> bool {
    name.ends_with("SERVICE_HOST")
        || (name.split('_').any(|word| word == "PORT") && !name.starts_with("SOCKET_REUSE"))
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
            None if matches!(meaning(name), Some(Meaning::Switch(_))) => (name, "true".to_owned()),
            // etcd has many other flags, some without a value.
            None if !matches!(meaning(name), Some(Meaning::Setting(_)))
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

/// The arguments of `pgraft node`, and the flags that are ignored.
///
/// # Errors
/// One line for each flag that is unknown or cannot be obeyed.
fn translate(mut given: BTreeMap<String, String>) -> Result<(Vec<String>, Vec<String>), String> {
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
    let mut errors = Vec::new();
    for (flag, value) in given {
        match meaning(&flag) {
            Some(Meaning::Setting(own) | Meaning::Switch(own)) => {
                arguments.push(format!("{own}={}", without_schemes(value)));
            }
            Some(Meaning::Checked) => {}
            Some(other) => match other.obstacle(&value) {
                Some(why) => errors.push(format!("cannot obey --{flag}={value}: {why}")),
                None => ignored.push(flag),
            },
            None => errors.push(format!("the flag --{flag} is unknown; correct or remove it")),
        }
    }
    if errors.is_empty() { Ok((arguments, ignored)) } else { Err(errors.join("\n")) }
}

fn without_schemes(mut urls: String) -> String {
    for scheme in ["https://", "http://"] {
        while let Some(at) = urls.to_ascii_lowercase().find(scheme) {
            urls.replace_range(at..at + scheme.len(), "");
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(flags: &str) -> Result<(Vec<String>, Vec<String>), String> {
        let flags: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        translate(read(&flags).ok().unwrap())
    }

    #[test]
    fn the_flags_of_etcd_become_those_of_pgraft() {
        let flags = "--name n1 --auto-tls -data-dir=/d --unsafe-no-fsync --snapshot-count 100 \
                     --quota-backend-bytes -1 --auto-compaction-retention 1 \
                     --listen-client-urls http://127.0.0.1:1,HTTP://10.0.0.1:1 \
                     --initial-cluster n1=https://10.0.0.1:2380";
        let (arguments, ignored) = translated(flags).unwrap();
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

    #[test]
    fn a_flag_is_ignored_only_with_a_value_that_restricts_nothing() {
        for (flag, harmless, restricting) in [
            ("client-crl-file", "", "ca.crl"),
            ("tls-min-version", "TLS1.2", "TLS1.3"),
            ("host-whitelist", "*", "a.example"),
            ("enable-grpc-gateway", "true", "false"),
            ("force-new-cluster", "false", "true"),
            ("max-txn-ops", "1000", "127"),
            ("max-request-bytes", "1572864", "many"),
        ] {
            assert_eq!(translated(&format!("--{flag}={harmless}")).unwrap().1, [flag]);
            let error = translated(&format!("--{flag} {restricting}")).unwrap_err();
            assert!(error.starts_with(&format!("cannot obey --{flag}={restricting}: ")), "{error}");
        }
        translated("--experimental-initial-corrupt-check --backend-batch-limit 1").unwrap();
        let errors = translated("--client-cert-auht --experimental-cert-file a").unwrap_err();
        assert_eq!(errors.matches("is unknown").count(), 2, "{errors}");
    }

    #[test]
    fn variables_that_are_no_flags_are_skipped() {
        let environment = [
            ("ETCD_CLIENT_CERT_AUTH", "true"),
            ("ETCD_SOCKET_REUSE_PORT", "true"),
            ("ETCD_EMPTY", ""),
            ("ETCD_VERSION", "3.5.30"),
            ("ETCD_SERVICE_HOST", "10.0.0.1"),
            ("ETCD_CLIENT_PORT_2379_TCP_PROTO", "tcp"),
            ("ETCDCTL_API", "3"),
        ];
        let found = variables(environment.map(|(name, it)| (name.into(), it.into())).into_iter());
        let flags: Vec<String> = found.unwrap().into_iter().map(|(flag, _)| flag).collect();
        assert_eq!(flags, ["client-cert-auth", "socket-reuse-port"]);
    }
}
