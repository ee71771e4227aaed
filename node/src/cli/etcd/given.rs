//! Reads the flags of etcd from the command line and the environment, or from its YAML file.

use std::collections::BTreeMap;
use std::ffi::OsString;

use yaml_rust2::{Yaml, YamlLoader};

use super::flags::{FALSE, Meaning, TRUE, find};
use crate::serve::file::decode;

/// Variables with the prefix `ETCD_` that are no flags. Images and scripts for etcd set them.
const OTHER_VARIABLES: [&str; 3] = ["VERSION", "VER", "UNSUPPORTED_ARCH"];

/// Flags and their values.
#[derive(Clone, Debug, Default)]
pub(super) struct Given(pub(super) BTreeMap<String, String>);

impl Given {
    /// Reads flags in the forms that Go programs accept: `--name x`, `-name x` and `--name=x`.
    pub(super) fn from_words(words: &[String]) -> Result<Given, String> {
        let (mut given, mut rest) = (Given::default(), words.iter().peekable());
        // Values can be negative numbers.
        let is_flag = |text: &&String| {
            text.strip_prefix('-').is_some_and(|it| !it.starts_with(|c: char| c.is_ascii_digit()))
        };
        while let Some(flag) = rest.next() {
            let Some(name) = flag.strip_prefix('-').map(|name| name.trim_start_matches('-')) else {
                return Err(format!("\"{flag}\" is not a flag of etcd"));
            };
            let (name, value) = match (name.split_once('='), find(name).map(|it| it.1)) {
                (Some(both), _) => both,
                (None, Some(Meaning::Switch(_))) => (name, "true"),
                (None, Some(Meaning::Setting(_))) => {
                    (name, &**rest.next().ok_or_else(|| format!("{flag} needs a value"))?)
                }
                // etcd has many other flags, some without a value.
                (None, _) => (name, rest.next_if(|it| !is_flag(it)).map_or("true", |it| it)),
            };
            given.set(name, value);
        }
        Ok(given)
    }

    /// Adds the variables for the flags that are not given, or replaces all by etcd's file.
    pub(super) fn complete(
        mut self,
        environment: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Given, String> {
        let mut unknown = None;
        // etcd ignores empty variables, too.
        for (variable, value) in environment.filter(|(_, value)| !value.is_empty()) {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            match find(&name.to_lowercase().replace('_', "-")) {
                Some((flag, _)) => {
                    let value =
                        value.into_string().map_err(|_| format!("{variable} is not UTF-8"))?;
                    self.0.entry(flag.to_owned()).or_insert(value);
                }
                None if OTHER_VARIABLES.contains(&name) || describes_a_service(name) => {}
                None => unknown = Some(variable.into_owned()),
            }
        }
        match (self.text("config-file"), unknown) {
            (Some(path), _) => {
                for flag in self.0.keys().filter(|flag| *flag != "config-file") {
                    eprintln!(
                        "pgraft etcd: as in etcd, --{flag} has no effect beside --config-file"
                    );
                }
                let bytes = std::fs::read(path).map_err(|error| error.to_string());
                bytes.and_then(|it| Given::from_yaml(&it)).map_err(|why| format!("{path}: {why}"))
            }
            (None, Some(variable)) => {
                Err(format!("the variable {variable} is unknown; correct its name, or unset it"))
            }
            (None, None) => Ok(self),
        }
    }

    fn from_yaml(bytes: &[u8]) -> Result<Given, String> {
        let text = decode(bytes).ok_or("the file is not valid UTF-8; save it in this encoding")?;
        let documents = YamlLoader::load_from_str(&text).map_err(|error| error.to_string())?;
        let mut given = Given::default();
        for (name, value) in entries(documents.first().unwrap_or(&Yaml::Null))? {
            let Some(side) = name.strip_suffix("-transport-security") else {
                given.set_from_yaml(&name, value)?;
                continue;
            };
            for (name, value) in entries(value)? {
                let flag = match (side, name.starts_with("allowed-")) {
                    (_, true) => format!("{side}-cert-{name}"),
                    ("client", false) => name,
                    (_, false) => format!("{side}-{name}"),
                };
                given.set_from_yaml(&flag, value)?;
            }
        }
        Ok(given)
    }

    fn set_from_yaml(&mut self, flag: &str, value: &Yaml) -> Result<(), String> {
        let text = as_text(value).ok_or_else(|| format!("{flag} must be a value or a list"))?;
        if !text.is_empty() {
            self.set(flag, &text);
        }
        Ok(())
    }

    pub(super) fn set(&mut self, flag: &str, value: &str) {
        self.0.insert(find(flag).map_or(flag, |it| it.0).to_owned(), value.to_owned());
    }

    /// The value of a flag, unless it is empty.
    pub(super) fn text(&self, flag: &str) -> Option<&str> {
        self.0.get(flag).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The parts of a value with commas.
    pub(super) fn list(&self, flag: &str) -> Vec<String> {
        let parts = self.text(flag).unwrap_or_default().split(',').map(str::trim);
        parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
    }

    /// The value of a flag, if it is given. `expected` describes the values that `parse` accepts.
    pub(super) fn parsed<T>(
        &self,
        flag: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some(value) = self.text(flag) else { return Ok(None) };
        parse(value.trim()).map(Some).ok_or_else(|| format!("--{flag}={value} is not {expected}"))
    }

    pub(super) fn switch(&self, flag: &str) -> Result<Option<bool>, String> {
        self.parsed(flag, "true or false", |value| {
            let is = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(value));
            (is(TRUE) || is(FALSE)).then(|| is(TRUE))
        })
    }
}

/// Whether Kubernetes sets this variable for a service, for example `ETCD_SERVICE_HOST` or
/// `ETCD_CLIENT_PORT_2379_TCP`.
fn describes_a_service(name: &str) -> bool {
    name.ends_with("SERVICE_HOST") || name.split('_').any(|word| word == "PORT")
}

fn entries(map: &Yaml) -> Result<Vec<(String, &Yaml)>, String> {
    let entry = |(name, value)| Some((as_text(name)?.to_lowercase(), value));
    let entries = match map {
        Yaml::Hash(map) => map.iter().map(entry).collect(),
        Yaml::Null | Yaml::BadValue => Some(Vec::new()),
        _ => None,
    };
    entries.ok_or_else(|| "this is not etcd's YAML; write lines like `name: node1`".to_owned())
}

fn as_text(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(is) => Some(is.to_string()),
        Yaml::Array(all) => Some(all.iter().map(as_text).collect::<Option<Vec<_>>>()?.join(",")),
        Yaml::Null => Some(String::new()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(given: &Given) -> String {
        given.0.iter().map(|(flag, value)| format!("{flag}={value}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_file_has_the_flags_under_other_names() {
        let file = "\u{feff}# etcd\r\nName: 'a'\r\nwal-dir:\r\nlog-outputs: [stderr, x]\r\n\
                    experimental-watch-progress-notify-interval: 5000000000\r\n\
                    client-transport-security:\r\n  cert-file: c\r\n  client-cert-auth: true\r\n\
                    peer-transport-security: {client-cert-auth: yes, allowed-cn: [x, y]}";
        let expected = "cert-file=c client-cert-auth=true log-outputs=stderr,x name=a \
                        peer-cert-allowed-cn=x,y peer-client-cert-auth=yes \
                        watch-progress-notify-interval=5000000000";
        assert_eq!(shown(&Given::from_yaml(file.as_bytes()).unwrap()), expected);
        assert_eq!(shown(&Given::from_yaml(br#"{"name": "a"}"#).unwrap()), "name=a");
        assert_eq!(shown(&Given::from_yaml(b"# nothing").unwrap()), "");
        assert!(Given::from_yaml(b"ETCD_NAME=a").unwrap_err().contains("not etcd's YAML"));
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
        let environment = environment.map(|(name, it)| (name.into(), it.into()));
        let given = Given::default().complete(environment.into_iter()).unwrap();
        assert_eq!(shown(&given), "client-cert-auth=true socket-reuse-port=true");
    }
}
