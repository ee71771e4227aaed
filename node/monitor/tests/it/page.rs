//! Tests the status page in a browser: headless Chromium, which `scripts/setup --test` installs.

use std::process::Command;

use crate::sample_node::{SampleNode, Server};

/// A page after its script has asked the node, as HTML.
fn shown(node: SampleNode, path: &str) -> String {
    shown_by(&Server::start(node), path)
}

pub(crate) fn shown_by(server: &Server, path: &str) -> String {
    let profile = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["120", "chromium", "--headless", "--no-sandbox", "--disable-gpu"])
        .args(["--disable-quic", "--no-first-run", "--disable-background-networking"])
        .args(["--disable-component-update", "--disable-sync", "--virtual-time-budget=5000"])
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .args(["--dump-dom", &format!("http://{}{path}", server.address)])
        .output()
        .expect("timeout is part of coreutils");
    assert_ne!(output.status.code(), Some(127), "chromium is missing: run scripts/setup --test");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let html = String::from_utf8(output.stdout).unwrap();
    // The script itself is left out, so that its texts are not found.
    let (page, _script) = html.split_once("<script>").unwrap();
    page.to_owned()
}

fn assert_shows(node: SampleNode, texts: &[&str]) -> String {
    let page = shown(node, "/");
    for text in [&["data-state=\"shown\""], texts].concat() {
        assert!(page.contains(text), "{text} is not in\n{page}");
    }
    page
}

#[test]
fn a_healthy_cluster_is_shown_without_problems() {
    let page = assert_shows(
        SampleNode::leader(),
        &["The cluster works<", "3 of 3 members can be reached.", "Leader", "18,234", "encrypted"],
    );
    assert!(!page.contains("class=\"panel problem"), "{page}");
}

#[test]
fn problems_are_shown_with_what_to_do() {
    assert_shows(
        SampleNode::leader_without_node3(),
        &["needs attention", "node3 cannot be reached.", "Start node3", "Cannot be reached"],
    );
    assert_shows(
        SampleNode::alone(),
        &["Changes fail on this node", "Start node2 and node3, or repair the network"],
    );
}

#[test]
fn a_starting_node_says_so() {
    assert_shows(SampleNode(None), &["This node is starting"]);
}

#[test]
fn texts_of_the_cluster_are_never_parsed_as_html() {
    let mut node = SampleNode::leader();
    let evil = "<img src=x onerror=\"document.documentElement.dataset.state='broken'\">";
    node.0.as_mut().unwrap().status["members"][1]["name"] = evil.into();
    let page = assert_shows(node, &["&lt;img src=x"]);
    assert!(!page.contains("broken\">"), "{page}");
}

#[test]
fn canary_an_error_in_the_script_is_noticed() {
    let page = shown(SampleNode::leader(), "/broken");
    assert!(page.contains("data-state=\"failed\""), "{page}");
}

#[test]
fn mouse_and_keyboard_show_earlier_values() {
    let page = shown(SampleNode::leader(), "/interaction");
    let expected = "Requests per second, 10 seconds ago: Changes: 30, \
                    Requests per second, now: Changes: 10, \
                    Requests per second, 5 seconds ago: Changes: 20";
    assert!(page.contains(&format!("data-tried=\"{expected}\"")), "{page}");
}

/// The page is served with a policy that forbids other servers. It must not need any.
#[test]
fn the_page_needs_no_other_server() {
    let (head, page) = Server::start(SampleNode::leader()).get("/");
    assert!(head.contains("default-src 'none'"), "{head}");
    let addresses: Vec<&str> = page
        .split(['"', '\'', '(', ' '])
        .filter(|word| word.starts_with("http") || word.starts_with("//"))
        .filter(|word| word.contains("//") && word.len() > 8)
        .collect();
    assert_eq!(addresses, ["http://www.w3.org/2000/svg"], "only the name of a format");
}
