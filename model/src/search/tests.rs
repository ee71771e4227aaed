//! Tests of the search with a model whose states are all known.

use stateright::{Model, Property};

use super::*;

/// A number that grows by one or three. The action `Wait` leads to no new state.
#[derive(Clone, Debug)]
struct Counting {
    /// The property "below the limit" fails from this number on.
    limit: u32,
    /// The property "far enough" holds from this number on.
    reached: u32,
    max: u32,
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Wait,
    One,
    Three,
}

impl Model for Counting {
    type State = u32;
    type Action = Step;

    fn init_states(&self) -> Vec<u32> {
        vec![0]
    }

    fn actions(&self, _: &u32, actions: &mut Vec<Step>) {
        actions.extend([Step::Wait, Step::One, Step::Three]);
    }

    fn next_state(&self, last: &u32, action: Step) -> Option<u32> {
        let next = match action {
            Step::Wait => return None,
            Step::One => last + 1,
            Step::Three => last + 3,
        };
        (next <= self.max).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("below the limit", |model, state| *state < model.limit),
            Property::sometimes("far enough", |model, state| *state >= model.reached),
        ]
    }
}

const MODEL: Counting = Counting { limit: 1_000, reached: 10, max: 200 };

#[test]
fn all_states_are_counted_and_the_run_is_complete() {
    let report = run("counting", MODEL, &Bounds::everything(1));
    assert_eq!((report.end, report.unique, report.depth), (End::Complete, 201, 68));
    report.verdict(Expected::Holds).unwrap();
    let example = &report.reached[0];
    assert_eq!(example.actions.len(), 4, "three, three, three and one more: {example}");
}

/// The properties of a state at the depth limit are checked; deeper states are not visited.
#[test]
fn canary_violation_at_the_bound_is_seen() {
    let model = Counting { limit: 12, ..MODEL };
    let report = run("counting", model.clone(), &Bounds::to_depth(1, 4));
    assert_eq!(report.end, End::Refuted);
    assert_eq!(report.refuted[0].actions, ["Three"; 4]);
    assert_eq!(report.refuted[0].state, "12");
    report.verdict(Expected::Refuted("below the limit")).unwrap();
    let why = report.verdict(Expected::Holds).unwrap_err();
    assert!(why.contains("violated: below the limit (4 actions)"), "{why}");
    let report = run("counting", model, &Bounds::to_depth(1, 3));
    assert_eq!((report.end, report.depth), (End::CompleteToDepth, 3));
    let why = report.verdict(Expected::Refuted("below the limit")).unwrap_err();
    assert!(why.contains("the planted bug was not found"), "{why}");
}

/// The shortest path to a violation is reported, although stateright finds longer ones later in the
/// same block.
#[test]
fn shortest_example_is_kept() {
    let report = run("counting", Counting { limit: 30, ..MODEL }, &Bounds::everything(1));
    assert_eq!(report.refuted[0].actions.len(), 10, "{}", report.refuted[0]);
    assert!(report.generated < 200, "the search goes on: {report}");
}

#[test]
fn canary_an_unreached_property_fails_the_run() {
    let report = run("counting", Counting { reached: 201, ..MODEL }, &Bounds::everything(1));
    assert_eq!(report.end, End::Complete);
    let why = report.verdict(Expected::Holds).unwrap_err();
    assert!(why.contains("never happened: far enough"), "{why}");
}

#[test]
fn the_test_of_a_model_does_not_depend_on_its_time_limit() {
    let bounds = Bounds { seconds: 0, ..Bounds::everything(1) };
    let expected = Expected::Refuted("below the limit");
    let canary = listed!("counting", "", bounds, expected, |_| Counting { limit: 7, ..MODEL });
    assert_eq!((canary.check)(&canary.default_bounds).end, End::Time);
    assert_eq!(canary.assert_expected_result().end, End::Refuted);
}

#[test]
fn a_reached_time_limit_is_reported() {
    let report = run("counting", MODEL, &Bounds { seconds: 0, ..Bounds::everything(1) });
    assert_eq!(report.end, End::Time);
    assert!(!report.finished());
    assert!(report.to_string().contains("TIME LIMIT REACHED"), "{report}");
}

#[test]
fn walks_are_reproducible_and_allow_actions_without_effect() {
    let walk = |seed| run("counting", MODEL, &Bounds::walks(1, 50, 2_000, seed));
    let (first, again, other) = (walk(3), walk(3), walk(4));
    assert_eq!(first.end, End::States);
    assert_eq!(first.generated, again.generated);
    assert_eq!(first.reached[0].actions, again.reached[0].actions);
    assert_ne!(first.reached[0].actions, other.reached[0].actions);
    // Replaying the actions, including the waits, gives the reported state.
    let sum: u32 = first.reached[0]
        .actions
        .iter()
        .map(|action| match &action[..] {
            "One" => 1,
            "Three" => 3,
            _ => 0,
        })
        .sum();
    assert_eq!(first.reached[0].state, sum.to_string());
}

#[test]
fn walks_find_violations_far_away() {
    let model = Counting { limit: 150, ..MODEL };
    let report = run("counting", model, &Bounds::walks(1, 300, 1_000_000, 1));
    assert_eq!(report.end, End::Refuted, "{report}");
}

#[test]
fn record_replaces_the_row_of_the_model() {
    let report = run("counting", MODEL, &Bounds::to_depth(1, 2));
    let page =
        |row: &str| format!("| model | end |\n| - | - |\n| `a` | 1 |\n{row}\n| `d` | 3 |\n\nz\n");
    let recorded = report.record_on(&page("| `counting` | outdated |"));
    let row = recorded.lines().nth(3).unwrap();
    assert!(row.starts_with("| `counting` | complete to this depth | 2 | 6 | "), "{recorded}");
    assert_eq!(recorded, page(row));
}
