//! Reads Patroni's dynamic configuration, in YAML or JSON.

use pgraft_run_types::config::{Changes, RULES};
use yaml_rust2::{Yaml, YamlLoader};

/// Patroni ignores these in the dynamic configuration, because they differ between the servers.
const LOCAL: [&str; 3] = ["listen_addresses", "port", "cluster_name"];

pub(super) struct Found {
    pub(super) changes: Changes,
    /// The keys that are no settings of PostgreSQL.
    pub(super) ignored: Vec<String>,
}

fn entries(map: &Yaml) -> impl Iterator<Item = (&str, &Yaml)> {
    map.as_hash().into_iter().flatten().filter_map(|(key, value)| Some((key.as_str()?, value)))
}

pub(super) fn read(text: &str, with_rules: bool) -> Result<Found, String> {
    // YAML has neither tabs for indentation nor JSON's escapes for emoji.
    let json = serde_json::from_str(text).map(|it: serde_json::Value| format!("{it:#}"));
    let documents = YamlLoader::load_from_str(json.as_deref().unwrap_or(text));
    let documents = documents.map_err(|error| error.to_string())?;
    let root = documents.first().filter(|it| it.is_hash() && it["restapi"].is_badvalue());
    let root = root.ok_or("it is no dynamic configuration; use `patronictl show-config`")?;
    let (section, mut changes, mut ignored) = (&root["postgresql"], Changes::new(), Vec::new());
    for (name, value) in entries(&section["parameters"]) {
        let value = match value {
            _ if LOCAL.contains(&name) || value.is_null() => {
                ignored.push(name.to_owned());
                continue;
            }
            Yaml::String(text) | Yaml::Real(text) => text.clone(),
            Yaml::Integer(number) => number.to_string(),
            Yaml::Boolean(is_on) => if *is_on { "on" } else { "off" }.to_owned(),
            _ => return Err(format!("{name} has several values; join them in one text")),
        };
        changes.insert(name.to_owned(), Some(value));
    }
    for (name, value) in entries(root).chain(entries(section)) {
        match value.as_vec().filter(|lines| RULES.contains(&name) && !lines.is_empty()) {
            Some(lines) if with_rules => {
                let lines = lines.iter().map(|line| Some(format!("{}\n", line.as_str()?)));
                let text = Option::<String>::from_iter(lines);
                let text = text.ok_or(format!("a line of {name} is no text; put it in quotes"))?;
                changes.insert(name.to_owned(), Some(text));
            }
            Some(_) => ignored.push(format!("{name} (add --rules)")),
            None if ["postgresql", "parameters"].contains(&name) => {}
            None => ignored.push(name.to_owned()),
        }
    }
    Ok(Found { changes, ignored })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_and_json_give_the_same() {
        let yaml = "postgresql:\r\n  parameters:\r\n    jit: false\r\n    port: 1\r\n    \
                    a.b: 1.5\r\n  pg_hba:\r\n  - local all all peer\r\nttl: 30\r\n";
        let parameters = json!({ "jit": false, "port": 1, "a.b": 1.5 });
        let section = json!({ "parameters": parameters, "pg_hba": ["local all all peer"] });
        let tabbed =
            format!("{:#}", json!({ "ttl": 30, "postgresql": section })).replace("  ", "\t");
        for text in [yaml, &tabbed] {
            let expected = json!({ "a.b": "1.5", "jit": "off", "pg_hba": "local all all peer\n" });
            assert_eq!(json!(read(text, true).unwrap().changes), expected);
            assert_eq!(read(text, false).unwrap().ignored, ["port", "ttl", "pg_hba (add --rules)"]);
        }
        for wrong in ["", "jit = on", "{", "restapi: {}", "postgresql: {parameters: {a: [1]}}"] {
            assert!(read(wrong, true).is_err(), "{wrong}");
        }
    }
}
