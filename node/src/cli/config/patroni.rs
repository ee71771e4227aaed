//! Reads Patroni's dynamic configuration, in YAML or JSON. Each value keeps its spelling, because
//! only PostgreSQL knows whether `0640` is a number, and in which base.

use std::collections::BTreeMap;

use pgraft_run_types::config::{AUTH_FILES, Changes};
use serde_json::value::RawValue;
use yaml_rust2::parser::{Event, MarkedEventReceiver, Parser};
use yaml_rust2::scanner::{Marker, TScalarStyle};
use yaml_rust2::{ScanError, Yaml, YamlLoader};

/// Patroni ignores these in the dynamic configuration, because they differ between the servers.
const LOCAL: [&str; 3] = ["listen_addresses", "port", "cluster_name"];

pub(super) struct Found {
    pub(super) changes: Changes,
    /// The keys that are not taken over.
    pub(super) ignored: Vec<String>,
}

/// Loads every scalar but null as a text.
#[derive(Default)]
struct Verbatim(YamlLoader);

impl MarkedEventReceiver for Verbatim {
    fn on_event(&mut self, mut event: Event, mark: Marker) {
        if let Event::Scalar(text, style, ..) = &mut event {
            match text.as_str() {
                "Null" | "NULL" if *style == TScalarStyle::Plain => text.make_ascii_lowercase(),
                "" | "~" | "null" => {}
                _ => *style = TScalarStyle::SingleQuoted,
            }
        }
        self.0.on_event(event, mark);
    }
}

fn from_yaml(text: &str) -> Result<Vec<Yaml>, ScanError> {
    // Only this reports a key that is there twice.
    YamlLoader::load_from_str(text)?;
    let mut loader = Verbatim::default();
    Parser::new_from_str(text).load(&mut loader, true)?;
    Ok(loader.0.documents().iter().filter(|it| !it.is_null()).cloned().collect())
}

fn from_json(text: &str) -> Yaml {
    if let Ok(map) = serde_json::from_str::<BTreeMap<String, &RawValue>>(text) {
        Yaml::Hash(
            map.into_iter().map(|(key, it)| (Yaml::String(key), from_json(it.get()))).collect(),
        )
    } else if let Ok(list) = serde_json::from_str::<Vec<&RawValue>>(text) {
        Yaml::Array(list.iter().map(|it| from_json(it.get())).collect())
    } else {
        let value = serde_json::from_str(text).unwrap_or_else(|_| Some(text.to_owned()));
        value.map_or(Yaml::Null, Yaml::String)
    }
}

fn entries(map: &Yaml) -> impl Iterator<Item = (&str, &Yaml)> {
    let all = map.as_hash().into_iter().flatten();
    all.map(|(key, value)| (key.as_str().unwrap_or("a key that is no text"), value))
}

pub(super) fn read(text: &str, with_rules: bool) -> Result<Found, String> {
    // YAML has neither tabs for indentation nor JSON's escapes for emoji.
    let documents = match serde_json::from_str::<serde_json::Value>(text) {
        Ok(_) => vec![from_json(text)],
        Err(_) => from_yaml(text).map_err(|error| error.to_string())?,
    };
    if documents.len() > 1 {
        return Err(format!("it has {} documents; import one at a time", documents.len()));
    }
    let root = documents.first().filter(|it| it.is_hash() && it["restapi"].is_badvalue());
    let root = root.ok_or("it is no dynamic configuration; use `patronictl show-config`")?;
    let (section, mut changes, mut ignored) = (&root["postgresql"], Changes::new(), Vec::new());
    for (name, value) in entries(&section["parameters"]) {
        let name = name.trim().to_lowercase();
        if LOCAL.contains(&&*name) || AUTH_FILES.contains(&&*name) || value.is_null() {
            ignored.push(name);
            continue;
        }
        let value =
            value.as_str().ok_or(format!("{name} has several values; join them in one text"));
        if changes.insert(name.clone(), Some(value?.to_owned())).is_some() {
            return Err(format!("{name} is there twice; remove one"));
        }
    }
    for (name, value) in entries(root) {
        if name == "parameters" || AUTH_FILES.contains(&name) {
            ignored.push(format!("{name} (move it below postgresql)"));
        } else if name != "postgresql" || !value.is_hash() {
            ignored.push(name.to_owned());
        }
    }
    for (name, value) in entries(section) {
        match value.as_vec().filter(|lines| AUTH_FILES.contains(&name) && !lines.is_empty()) {
            Some(lines) if with_rules => {
                let lines = lines.iter().map(|line| Some(format!("{}\n", line.as_str()?)));
                let text = Option::<String>::from_iter(lines);
                let text = text.ok_or(format!("a line of {name} is no text; put it in quotes"))?;
                changes.insert(name.to_owned(), Some(text));
            }
            Some(_) => ignored.push(format!("{name} (add --rules)")),
            None if name == "parameters" && value.is_hash() => {}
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
    fn every_value_keeps_its_spelling() {
        for value in
            ["0089", "0640", "0x1F", "+49", "1.10", "1e3", "true", "123456789012345678901234"]
        {
            let yaml = format!("postgresql:\n  parameters:\n    a.b: {value}\n");
            let json = format!(r#"{{"postgresql": {{"parameters": {{"a.b": {value} }} }} }}"#);
            for text in [yaml, json] {
                assert_eq!(json!(read(&text, true).unwrap().changes), json!({ "a.b": value }));
            }
        }
    }

    #[test]
    fn all_that_is_left_out_is_named() {
        for (text, words) in [
            ("parameters: {jit: on}", "parameters (move"),
            ("pg_hba: [local all all trust]", "pg_hba (move"),
            ("postgresql: [parameters]", "postgresql"),
            ("postgresql: {postgresql: {jit: on}}", "postgresql"),
            ("postgresql: {parameters: [jit: on]}", "parameters"),
            ("postgresql: {parameters: {jit: NULL}}", "jit"),
            ("postgresql: {parameters: {Port: 1}}", "port"),
            ("postgresql: {parameters: {jit: on, JIT: off}}", "jit is there twice"),
            ("postgresql: {parameters: {jit: on, jit: off}}", "duplicated"),
            ("12: 3", "12"),
            ("ttl: 1\n---\nttl: 2", "2 documents"),
        ] {
            let found = read(text, true).inspect(|it| assert!(it.changes.is_empty(), "{text}"));
            let said = found.map_or_else(|why| why, |it| it.ignored.concat());
            assert!(said.contains(words), "{text}: {said}");
        }
    }

    #[test]
    fn yaml_and_json_give_the_same() {
        let yaml = "postgresql:\r\n  parameters:\r\n    jit: false\r\n    port: 1\r\n    \
                    a.b: 1.5\r\n  pg_hba:\r\n  - local all all peer\r\nttl: 30\r\n";
        let parameters = json!({ "jit": false, "port": 1, "a.b": 1.5 });
        let section = json!({ "parameters": parameters, "pg_hba": ["local all all peer"] });
        let tabbed =
            format!("{:#}", json!({ "ttl": 30, "postgresql": section })).replace("  ", "\t");
        for text in [yaml, &tabbed] {
            let expected =
                json!({ "a.b": "1.5", "jit": "false", "pg_hba": "local all all peer\n" });
            assert_eq!(json!(read(text, true).unwrap().changes), expected);
            assert_eq!(read(text, false).unwrap().ignored, ["port", "ttl", "pg_hba (add --rules)"]);
        }
        for wrong in ["", "jit = on", "{", "restapi: {}", "postgresql: {parameters: {a: [1]}}"] {
            assert!(read(wrong, true).is_err(), "{wrong}");
        }
    }
}
