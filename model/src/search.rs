//! Runs a model in stateright and returns a report, or serves it in stateright's Explorer.
//!
//! The model is wrapped in `Bounded`, which works around four limitations of stateright 0.31:
//!
//! - `target_max_depth` does not check the properties of the deepest states.
//! - A longer example found later replaces a shorter one.
//! - After a violation, the search continues to the end of its block of 1,500 states.
//! - The path of a random walk cannot be replayed if one of its actions led to no new state.

use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use stateright::{Checker, Expectation, HasDiscoveries, Model, Property, UniformChooser};

use crate::bounds::{Bounds, Search};
use crate::report::{End, Example, Expected, Report};

/// Maximum number of properties of a model.
const PROPERTIES_MAX: usize = 32;

/// A model with a name, its default bounds and the functions that run it.
#[derive(Clone)]
pub struct ListedModel {
    /// Name on the command line: lower-case words joined by `-`.
    pub name: &'static str,
    /// One line: what the model checks, and what the bounds mean for it.
    pub about: &'static str,
    /// The defaults of the program. `cargo test` uses them without the time limit.
    pub default_bounds: Bounds,
    /// Expected result: a canary must violate a property.
    pub expected: Expected,
    /// Checks the model, using [`run`].
    pub check: fn(&Bounds) -> Report,
    /// Serves stateright's Explorer and never returns, using [`explore`].
    pub explore: fn(&Bounds, SocketAddr),
}

#[cfg(test)]
impl ListedModel {
    /// Runs the model and requires its expected result. A limit on states replaces the time limit,
    /// so that the result does not depend on the speed or the load of the computer.
    pub(crate) fn assert_expected_result(&self) -> Report {
        // Ends the search for a planted bug that can no longer be found.
        const STATES_MAX: usize = 20_000_000;
        let states = self.default_bounds.states.or(Some(STATES_MAX));
        let bounds = Bounds { states, seconds: u32::MAX.into(), ..self.default_bounds.clone() };
        let report = (self.check)(&bounds);
        println!("{report}");
        report.verdict(self.expected).unwrap_or_else(|why| panic!("{why}"));
        let is_cut_short = report.end == End::Time || report.generated >= STATES_MAX;
        assert!(!is_cut_short, "the search is incomplete: {report}");
        report
    }
}

/// A [`ListedModel`]. `$model` is a function that builds the model for the bounds of a run.
macro_rules! listed {
    ($name:expr, $about:expr, $bounds:expr, $expected:expr, $model:expr) => {
        $crate::search::ListedModel {
            name: $name,
            about: $about,
            default_bounds: $bounds,
            expected: $expected,
            check: |bounds| $crate::search::run($name, $model(bounds), bounds),
            explore: |bounds, address| $crate::search::explore($model(bounds), bounds, address),
        }
    };
}
pub(crate) use listed;

/// Checks `model` within `bounds`. In addition to stateright's requirements, `actions` must always
/// return the same actions in the same order for the same state.
///
/// # Panics
/// If the model has more than 32 properties or an "eventually" property, or if the model panics.
pub fn run<M>(name: &str, model: M, bounds: &Bounds) -> Report
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Debug + Clone + PartialEq + Send + Sync + 'static,
    M::Action: Debug + Clone + PartialEq + Send + Sync + 'static,
{
    let start = Instant::now();
    let model = Bounded::new(model, bounds, start);
    let mut builder =
        model.checker().threads(bounds.threads).finish_when(HasDiscoveries::AnyFailures);
    if let Some(states) = bounds.states {
        builder = builder.target_state_count(states);
    }
    match bounds.search {
        Search::Breadth => report(name, builder.spawn_bfs().join(), bounds, start),
        Search::Walks { seed } => {
            // Ends walks that reach no other limit. stateright checks this timeout once per second.
            let builder = builder.timeout(Duration::from_secs(bounds.seconds));
            report(name, builder.spawn_simulation(seed, UniformChooser).join(), bounds, start)
        }
    }
}

/// Serves the Explorer for `model` and never returns. Prints the address first.
///
/// # Panics
/// If the program cannot listen on the address.
pub fn explore<M>(model: M, bounds: &Bounds, address: SocketAddr)
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Debug + Clone + PartialEq + Send + Sync + 'static,
    M::Action: Debug + Clone + PartialEq + Send + Sync + 'static,
{
    // Port 0 selects a free port. stateright does not report which one, so it is chosen here.
    let probe = std::net::TcpListener::bind(address).expect("the address is free");
    let address = probe.local_addr().expect("a bound socket has an address");
    drop(probe);
    println!("Explorer: http://{address}/ (end with Ctrl-C)");
    model.checker().threads(bounds.threads).serve(address);
}

fn report<M, C>(name: &str, checker: C, bounds: &Bounds, start: Instant) -> Report
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Debug + Clone + PartialEq,
    M::Action: Debug + Clone + PartialEq,
    C: Checker<Bounded<M>>,
{
    let seconds = start.elapsed().as_secs_f64();
    let bounded = checker.model();
    let (hit_depth_limit, timed_out) = (
        bounded.hit_depth_limit.load(Ordering::Relaxed),
        bounded.timed_out.load(Ordering::Relaxed),
    );
    bounded.replaying.store(true, Ordering::Relaxed);
    let mut discoveries = checker.discoveries();
    let (mut refuted, mut reached, mut missed) = (Vec::new(), Vec::new(), Vec::new());
    for property in bounded.model.properties() {
        let example = discoveries.remove(property.name).map(|path| {
            let steps = path.into_vec();
            let state = steps.last().map(|(reached, _)| format!("{:?}", reached.state));
            let actions = steps.iter().filter_map(|(_, action)| action.as_ref());
            Example {
                property: property.name.to_owned(),
                actions: actions.map(|action| bounded.model.format_action(action)).collect(),
                state: state.unwrap_or_default(),
            }
        });
        match (property.expectation, example) {
            (Expectation::Sometimes, Some(example)) => reached.push(example),
            (Expectation::Sometimes, None) => missed.push(property.name.to_owned()),
            (_, Some(example)) => refuted.push(example),
            (_, None) => {}
        }
    }
    let is_random_walk = matches!(bounds.search, Search::Walks { .. });
    let generated = checker.state_count();
    let end = match bounds.states {
        _ if !refuted.is_empty() => End::Refuted,
        Some(states) if generated >= states => End::States,
        _ if timed_out || is_random_walk => End::Time,
        _ if hit_depth_limit => End::CompleteToDepth,
        _ => End::Complete,
    };
    Report {
        model: name.to_owned(),
        bounds: bounds.clone(),
        end,
        generated,
        unique: checker.unique_state_count(),
        // stateright's depth counts the states of a path in a breadth-first search, but the actions
        // in a random walk.
        depth: checker.max_depth().saturating_sub(usize::from(!is_random_walk)),
        seconds,
        refuted,
        reached,
        missed,
    }
}

/// A state of the model and its distance from the initial state.
#[derive(Clone, Debug)]
struct Reached<S> {
    state: S,
    depth: usize,
    /// Whether this is a random walk. A walk may return to a state, so `depth` then belongs to the
    /// identity of the state. A search visits each state only once.
    is_random_walk: bool,
}

impl<S: Hash> Hash for Reached<S> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.state.hash(hasher);
        if self.is_random_walk {
            self.depth.hash(hasher);
        }
    }
}

impl<S: PartialEq> PartialEq for Reached<S> {
    fn eq(&self, other: &Self) -> bool {
        self.state == other.state && (!self.is_random_walk || self.depth == other.depth)
    }
}

/// Wraps a model: applies the bounds and reports only the first example of each property.
struct Bounded<M: Model> {
    model: M,
    properties: Vec<Property<M>>,
    is_random_walk: bool,
    depth: usize,
    deadline: Instant,
    /// One bit per property: set when its first example was found.
    has_example: AtomicU32,
    /// A property was violated, so that no further states need to be visited.
    refuted: AtomicBool,
    /// Some states were not expanded because of the depth limit.
    hit_depth_limit: AtomicBool,
    /// Some states were not expanded because of the time limit.
    timed_out: AtomicBool,
    /// The run is over, and the paths of its examples are replayed.
    replaying: AtomicBool,
}

impl<M: Model> Bounded<M> {
    fn new(model: M, bounds: &Bounds, start: Instant) -> Bounded<M> {
        let properties = model.properties();
        assert!(properties.len() <= PROPERTIES_MAX, "{} properties", properties.len());
        for property in &properties {
            // stateright treats a path that a bound cuts off as finished.
            let eventually = property.expectation == Expectation::Eventually;
            assert!(!eventually, "{}: bounds make \"eventually\" meaningless", property.name);
        }
        Bounded {
            model,
            properties,
            is_random_walk: matches!(bounds.search, Search::Walks { .. }),
            depth: bounds.depth.unwrap_or(usize::MAX),
            deadline: start + Duration::from_secs(bounds.seconds),
            has_example: AtomicU32::new(0),
            refuted: AtomicBool::new(false),
            hit_depth_limit: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            replaying: AtomicBool::new(false),
        }
    }

    fn reached(&self, state: M::State, depth: usize) -> Reached<M::State> {
        Reached { state, depth, is_random_walk: self.is_random_walk }
    }

    /// Whether the properties of a state at `depth` are checked but its successors are not visited.
    fn is_leaf(&self, depth: usize) -> bool {
        if self.replaying.load(Ordering::Relaxed) {
            return false;
        }
        if self.refuted.load(Ordering::Relaxed) {
            return true;
        }
        if depth >= self.depth {
            self.hit_depth_limit.store(true, Ordering::Relaxed);
            return true;
        }
        let timed_out = Instant::now() >= self.deadline;
        if timed_out {
            self.timed_out.store(true, Ordering::Relaxed);
        }
        timed_out
    }

    /// Returns true for the first call with this property, and false for all later calls.
    fn is_first_example(&self, place: usize) -> bool {
        self.has_example.fetch_or(1 << place, Ordering::Relaxed) & (1 << place) == 0
    }
}

impl<M> Model for Bounded<M>
where
    M: Model,
    M::State: Clone,
{
    type State = Reached<M::State>;
    type Action = M::Action;

    fn init_states(&self) -> Vec<Self::State> {
        self.model.init_states().into_iter().map(|state| self.reached(state, 0)).collect()
    }

    fn actions(&self, last: &Self::State, actions: &mut Vec<Self::Action>) {
        if !self.is_leaf(last.depth) {
            self.model.actions(&last.state, actions);
        }
    }

    fn next_state(&self, last: &Self::State, action: Self::Action) -> Option<Self::State> {
        let depth = last.depth + 1;
        match self.model.next_state(&last.state, action) {
            Some(state) => Some(self.reached(state, depth)),
            None if self.is_random_walk => Some(Reached { depth, ..last.clone() }),
            None => None,
        }
    }

    fn within_boundary(&self, reached: &Self::State) -> bool {
        self.model.within_boundary(&reached.state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let conditions = conditions::<M>();
        let mut properties: Vec<Property<Self>> = self
            .properties
            .iter()
            .zip(conditions)
            .map(|(property, condition)| Property {
                expectation: property.expectation.clone(),
                name: property.name,
                condition,
            })
            .collect();
        // This property never fails. Without it, stateright stops once every property has an
        // example.
        properties.push(Property::always("nothing ends early", nothing_ends_early));
        properties
    }
}

fn nothing_ends_early<M: Model>(_: &Bounded<M>, _: &Reached<M::State>) -> bool
where
    M::State: Clone,
{
    true
}

/// Condition of the property number `PLACE`. stateright takes a function pointer and not a closure,
/// so there is one function for each number.
fn condition<M: Model, const PLACE: usize>(
    bounded: &Bounded<M>,
    reached: &Reached<M::State>,
) -> bool {
    let property = &bounded.properties[PLACE];
    let holds = (property.condition)(&bounded.model, &reached.state);
    match property.expectation {
        Expectation::Always if !holds => {
            bounded.refuted.store(true, Ordering::Relaxed);
            !bounded.is_first_example(PLACE)
        }
        Expectation::Sometimes if holds => bounded.is_first_example(PLACE),
        _ => holds,
    }
}

type Condition<M> = fn(&Bounded<M>, &Reached<<M as Model>::State>) -> bool;

fn conditions<M: Model>() -> [Condition<M>; PROPERTIES_MAX] {
    macro_rules! at {
        ($($place:literal)*) => { [$(condition::<M, $place>),*] };
    }
    at!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31)
}

#[cfg(test)]
mod tests;
