//! Arguments of `pgraft kv txn`: parses conditions and operations.

mod quotes;

use clap::Args;
use pgraft_kv::{Compare, CompareResult, CompareTarget, DeleteRange, Op, Put, RangeRequest, Txn};

/// Example: --compare "value(lock) = free" --then "put lock mine" --else "get lock"
///
/// Keys and values can be in quotes, as in etcdctl: --then 'put "my key" "line 1\nline 2"'
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Condition, e.g. "mod(key) > 3", "version(key) = 0", "value(key) != text". All must be true.
    #[arg(long = "compare", value_name = "CONDITION")]
    compare: Vec<String>,
    /// Operation if all conditions are true: "put KEY VALUE", "get KEY" or "del KEY".
    #[arg(long = "then", value_name = "OPERATION")]
    then: Vec<String>,
    /// Operation if a condition is false.
    #[arg(long = "else", value_name = "OPERATION")]
    otherwise: Vec<String>,
}

impl Arguments {
    pub(super) fn parse(&self) -> Result<Txn, String> {
        let operations = |texts: &[String]| -> Result<Vec<Op>, String> {
            texts.iter().map(|text| operation(text)).collect()
        };
        Ok(Txn {
            compare: self.compare.iter().map(|text| compare(text)).collect::<Result<_, _>>()?,
            success: operations(&self.then)?,
            failure: operations(&self.otherwise)?,
        })
    }
}

fn compare(text: &str) -> Result<Compare, String> {
    let bad = |why: &str| format!("condition \"{text}\": {why}");
    let (target, rest) = text.trim().split_once('(').ok_or_else(|| bad("no '('"))?;
    let (key, rest) = key_before(rest, ')').map_err(|why| bad(&why))?;
    let (result, operand) = [
        ("!=", CompareResult::NotEqual),
        ("=", CompareResult::Equal),
        (">", CompareResult::Greater),
        ("<", CompareResult::Less),
    ]
    .into_iter()
    .find_map(|(sign, result)| Some((result, rest.trim().strip_prefix(sign)?)))
    // "==" and ">=" would compare with a value that begins with "=".
    .filter(|(_, operand)| !operand.starts_with(['=', '<', '>']))
    .ok_or_else(|| bad("none of = != > <"))?;
    let operand = quotes::whole(operand.trim()).map_err(|why| bad(&why))?;
    let number = || String::from_utf8_lossy(&operand).parse().map_err(|_| bad("not a number"));
    let target = match target.trim() {
        "value" | "val" => CompareTarget::Value(operand),
        "version" | "ver" => CompareTarget::Version(number()?),
        "create" | "c" => CompareTarget::Create(number()?),
        "mod" | "m" => CompareTarget::Mod(number()?),
        "lease" => CompareTarget::Lease(number()?),
        _ => return Err(bad("not one of value, version, create, mod, lease")),
    };
    Ok(Compare { key, range_end: Vec::new(), result, target })
}

/// The key with which `text` begins, and the text after the character `end` that follows it.
fn key_before(text: &str, end: char) -> Result<(Vec<u8>, &str), String> {
    let missing = || format!("no '{end}' after the key");
    match quotes::split(text) {
        Some((key, rest)) => {
            let rest = rest.strip_prefix(end).or_else(|| rest.trim_start().strip_prefix(end));
            Ok((key?, rest.ok_or_else(missing)?))
        }
        None if text.trim_start().starts_with(['"', '\'']) => {
            Err("the quote before the key is not closed".to_owned())
        }
        None => text.split_once(end).map(|(key, rest)| (key.into(), rest)).ok_or_else(missing),
    }
}

fn operation(text: &str) -> Result<Op, String> {
    let usage = "write \"put KEY VALUE\", \"get KEY\" or \"del KEY\"";
    let parsed = match text.trim().split_once(' ').map(|(verb, rest)| (verb, rest.trim_start())) {
        Some(("put", rest)) if rest.contains(' ') => key_before(rest, ' ')
            .and_then(|(key, value)| Ok(Op::Put(Put::new(key, quotes::whole(value)?)))),
        Some(("get", key)) => quotes::whole(key).map(|key| Op::Range(RangeRequest::key(key))),
        Some(("del", key)) => quotes::whole(key).map(|key| Op::DeleteRange(DeleteRange::key(key))),
        _ => Err(usage.to_owned()),
    };
    parsed.map_err(|why| format!("operation \"{text}\": {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_and_operations_parse() {
        let one = compare("value(lock) = free").unwrap();
        assert_eq!(one.key, b"lock");
        assert_eq!(one.target, CompareTarget::Value(b"free".to_vec()));
        assert_eq!(compare("mod(k) != 3").unwrap().result, CompareResult::NotEqual);
        assert_eq!(operation("put a b c").unwrap(), Op::Put(Put::new("a", "b c")));
        for wrong in ["x", "mod(k) = x", "size(k) = 1", "mod k = 1"] {
            assert!(compare(wrong).is_err(), "{wrong} was accepted");
        }
        assert!(operation("set a b").is_err());
    }

    #[test]
    fn quotes_are_those_of_etcdctl() {
        for (text, key, value) in [
            (r#"put "a b"  'c \n "d"'"#, "a b", &br#"c \n "d""#[..]),
            (r#"put 'a' "\"\n\\\xff\101\u00fc\\""#, "a", b"\"\n\\\xffA\xc3\xbc\\"),
            (r#"put k """#, "k", b""),
            (r#"put k {"a": 1}"#, "k", br#"{"a": 1}"#),
            (r#"put it's "a" or "b""#, "it's", br#""a" or "b""#),
            ("put k 'tis", "k", b"'tis"),
        ] {
            assert_eq!(operation(text), Ok(Op::Put(Put::new(key, value))), "{text}");
        }
        assert_eq!(operation("get 'a b'"), Ok(Op::Range(RangeRequest::key("a b"))));
        assert_eq!(operation(r#"del "a""#), Ok(Op::DeleteRange(DeleteRange::key("a"))));
        let one = compare(r#"value( "f(x) = y" ) = '= 1 '"#).unwrap();
        assert_eq!(one.key, b"f(x) = y");
        assert_eq!(one.target, CompareTarget::Value(b"= 1 ".to_vec()));
        assert_eq!(compare(r#"m("k") > "0""#), Ok(compare("mod(k) > 0").unwrap()));
        for wrong in [r#"put "a b"#, r#"put "a b""#, r#"put k "C:\dir""#, r#"get "\xf""#, "put k"] {
            assert!(operation(wrong).is_err(), "{wrong} was accepted");
        }
    }
}
