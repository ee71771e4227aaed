//! Masks passwords in the user's commands, because histories and reports are passed on.

const MASK: &str = "***";
/// The value after a name that contains one of these is a secret.
const NAMES: [&str; 6] = ["passw", "pass=", "pwd=", "secret", "token", "api_key"];
/// So is the value after these.
const PREFIXES: [&str; 4] = ["sshpass -p", "bearer ", "basic ", "--pass "];
/// After these, the secret is the second part of `USER:PASSWORD`.
const USERS: [&str; 3] = ["://", " -u", " --user"];

/// The command without the `known` passwords, and without all that looks like one.
pub(super) fn masked(command: &str, known: &[&str]) -> String {
    let (lower, mut is_secret) = (command.to_ascii_lowercase(), vec![false; command.len()]);
    let lower = lower.as_str();
    let mut hide = |from: usize, length: usize| is_secret[from..from + length].fill(true);
    known.iter().flat_map(|it| command.match_indices(it)).for_each(|(at, it)| hide(at, it.len()));
    let names = NAMES.iter().flat_map(|name| lower.match_indices(name)).filter_map(|(at, _)| {
        let rest = lower[at..].trim_start_matches(|it: char| it.is_alphanumeric() || it == '_');
        Some(rest.trim_start_matches(['\\', '"', '\'']))
            .filter(|it| it.starts_with([' ', '=', ':']))
    });
    let after =
        |word: &&'static str| lower.match_indices(*word).map(|(at, it)| &lower[at + it.len()..]);
    for rest in names.chain(PREFIXES.iter().flat_map(after)) {
        let rest = rest.trim_start_matches([' ', '=', ':']);
        hide(lower.len() - rest.len(), first_word(rest).len());
    }
    for (prefix, rest) in USERS.iter().flat_map(|it| after(it).map(move |rest| (*it, rest))) {
        let rest = rest.trim_start_matches([' ', '=']);
        let word = first_word(rest);
        let end = if prefix == "://" { word.rfind('@').unwrap_or(0) } else { word.len() };
        if let Some(colon) = word[..end].find(':') {
            hide(lower.len() - rest.len() + colon + 1, end - colon - 1);
        }
    }
    String::from_iter(command.char_indices().map(|(at, it)| match is_secret[at] {
        false => &command[at..at + it.len_utf8()],
        true if at > 0 && is_secret[at - 1] => "",
        true => MASK,
    }))
}

/// Up to the first space that is neither escaped nor within the quotes with which the word begins.
fn first_word(text: &str) -> &str {
    let start = text.trim_start_matches('\\');
    let quote = start.chars().next().filter(|it| matches!(it, '"' | '\''));
    let (mut is_quoted, mut is_escaped) = (false, false);
    let end = text.find(|it: char| {
        let is_literal = std::mem::replace(&mut is_escaped, it == '\\');
        is_quoted ^= Some(it) == quote && is_literal == (start != text);
        it.is_whitespace() && !is_quoted && !is_literal
    });
    &text[..end.unwrap_or(text.len())]
}

#[cfg(test)]
mod tests {
    #[test]
    fn passwords_are_masked_and_the_rest_is_kept() {
        for (form, secret) in [
            ("PGPASSWORD=% psql -p 5432", "'é \"b'"),
            ("ssh db \"SSHPASS=% stop\"", r#"\"a b\""#),
            ("psql 'password = % host=db'", r"a\ b"),
            ("psql postgresql://me:%@db:5432/test", "a@b"),
            ("curl -u me:% http://db:8008/failover", "a:b"),
            ("curl -d '{\"token\": % }' -H 'Authorization: Bearer % '", "abc"),
            ("sshpass -p % ssh db sudo -u postgres pg_ctl -D $PWD/db stop", "\"a\\\" b\""),
            ("fence \"{'password': % }\"", "'a b'"),
            ("fence --password % && echo", "a;b"),
            ("echo % | login", "Known"),
        ] {
            let masked = super::masked(&form.replace('%', secret), &["Known"]);
            assert_eq!(masked, form.replace('%', "***"));
        }
    }
}
