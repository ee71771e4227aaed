//! Puts the format of a type together from questions about its parts.

use super::probe::{Finding, Names, Question, Shape, Step};

/// Parts of a type, and their depth. Nodes limit the size and the depth of a description.
const PARTS_MAX: usize = 5000;
const DEPTH_MAX: usize = 36;
/// Texts for types that check their content.
const TEXTS: [&str; 10] = [
    "1",
    "abc",
    "EUR",
    "2000-01-01T00:00:00Z",
    "2000-01-01T00:00:00",
    "2000-01-01",
    "00:00:00",
    "1.0.0",
    "a@example.org",
    "https://example.org/",
];

/// A part of a type.
pub(super) struct Part {
    pub(super) kind: Kind,
    pub(super) parts: Vec<Part>,
    /// The name and the aliases of a field or a variant, in no useful order.
    pub(super) names: Vec<&'static str>,
    /// Bytes of values that the type accepts. Together they contain each variant, if possible.
    pub(super) samples: Vec<Vec<u8>>,
}

pub(super) enum Kind {
    Own(Shape),
    /// The same as the part so many levels further out.
    Recursive(usize),
}

/// Why there is no format.
pub(super) enum Obstacle {
    /// Postcard cannot read the part with this path.
    Unreadable(String),
    /// The type does not tell, or is too large.
    Hidden,
}

type Ask = fn(&[Step], Question<'_>) -> Finding;

pub(super) fn trace(ask: Ask) -> Result<Part, Obstacle> {
    Tracer { ask, path: Vec::new(), enclosing: Vec::new(), count: 0 }.part()
}

struct Tracer {
    ask: Ask,
    path: Vec<Step>,
    /// The types along the path.
    enclosing: Vec<&'static str>,
    count: usize,
}

impl Tracer {
    fn part(&mut self) -> Result<Part, Obstacle> {
        self.count += 1;
        let fits = self.count <= PARTS_MAX && self.path.len() <= DEPTH_MAX;
        let (true, Finding::Shape(shape, name)) = (fits, (self.ask)(&self.path, Question::Shape))
        else {
            return Err(Obstacle::Hidden);
        };
        let (kind, parts) = match self.enclosing.iter().rev().position(|outer| *outer == name) {
            Some(place) => (Kind::Recursive(place + 1), Vec::new()),
            None => {
                self.enclosing.push(name);
                let parts = self.parts(shape)?;
                self.enclosing.pop();
                (Kind::Own(shape), parts)
            }
        };
        let is_accepted = |bytes: &Vec<u8>| {
            !matches!((self.ask)(&self.path, Question::Accepts(bytes)), Finding::Nothing)
        };
        let samples = match (&kind, shape) {
            (Kind::Recursive(_), _) => Vec::from_iter(small_values().find(is_accepted)),
            (_, Shape::Plain(name)) => Vec::from_iter(plain(name).into_iter().find(is_accepted)),
            _ => combined(shape, &parts).into_iter().filter(is_accepted).collect(),
        };
        let samples = samples.into_iter().map(|bytes| self.shortest(&kind, bytes)).collect();
        Ok(Part { kind, parts, names: Vec::new(), samples })
    }

    /// Cuts a guessed value where the type stops reading.
    fn shortest(&self, kind: &Kind, mut bytes: Vec<u8>) -> Vec<u8> {
        while let (Kind::Recursive(_), Some((_, shorter))) = (kind, bytes.split_last())
            && matches!((self.ask)(&self.path, Question::Accepts(shorter)), Finding::Accepted)
        {
            bytes.pop();
        }
        bytes
    }

    fn parts(&mut self, shape: Shape) -> Result<Vec<Part>, Obstacle> {
        let count = match shape {
            Shape::Plain(_) => 0,
            Shape::Option | Shape::List => 1,
            Shape::Map => 2,
            Shape::Tuple(count) => count,
            Shape::Struct(names) | Shape::Enum(names) => return self.members(names),
            Shape::Any => {
                let names = self.path.iter().map(|step| match step {
                    Step::Name(name) => format!(".{name}"),
                    Step::After(..) => String::new(),
                });
                return Err(Obstacle::Unreadable(names.collect()));
            }
        };
        let mut parts = Vec::new();
        for place in 0..count {
            self.path.push(Step::After(place, first_samples(&parts).ok_or(Obstacle::Hidden)?));
            parts.push(self.part()?);
            self.path.pop();
        }
        Ok(parts)
    }

    fn members(&mut self, names: Names) -> Result<Vec<Part>, Obstacle> {
        let (mut members, mut last) = (Vec::new(), None);
        for name in names {
            self.path.push(Step::Name(name));
            let identity = match (self.ask)(&self.path, Question::Identity) {
                Finding::Identity(identity) => Some(identity),
                _ => None,
            };
            if identity.is_none() || identity != last {
                members.push(self.part()?);
            }
            members.last_mut().expect("the first name adds one").names.push(name);
            last = identity;
            self.path.pop();
        }
        Ok(members)
    }
}

/// Guesses for a recursive type, whose own samples are not known yet: each variant with zeros.
fn small_values() -> impl Iterator<Item = Vec<u8>> {
    (0..64).map(|variant| [&[variant][..], &[0; 64]].concat())
}

fn plain(name: &str) -> Vec<Vec<u8>> {
    let counted = |bytes: &[u8]| [&[bytes.len() as u8], bytes].concat();
    match name {
        "unit" => vec![Vec::new()],
        "f32" => vec![1_f32.to_le_bytes().into()],
        "f64" => vec![1_f64.to_le_bytes().into()],
        "char" | "string" => TEXTS.map(|text| counted(text.as_bytes())).into(),
        "bytes" => (0..=64).map(|size| counted(&vec![1; size])).collect(),
        _ => vec![vec![2], vec![1], vec![0]],
    }
}

fn combined(shape: Shape, parts: &[Part]) -> Vec<Vec<u8>> {
    let after = |number: usize, bytes: &[u8]| {
        [&postcard::to_allocvec(&number).expect("it is a number"), bytes].concat()
    };
    let each = parts.iter().enumerate();
    let each = each.flat_map(|(place, part)| part.samples.iter().map(move |it| (place, it)));
    if let Shape::Enum(_) = shape {
        return each.map(|(place, sample)| after(place, sample)).collect();
    }
    let others = each.filter(|(place, sample)| **sample != parts[*place].samples[0]);
    let all = first_samples(parts).into_iter().chain(others.filter_map(|(place, sample)| {
        let (before, rest) = (first_samples(&parts[..place])?, first_samples(&parts[place + 1..])?);
        Some([&before[..], sample, &rest].concat())
    }));
    match shape {
        Shape::Tuple(_) | Shape::Struct(_) => all.collect(),
        _ => [vec![0]].into_iter().chain(all.map(|sample| after(1, &sample))).collect(),
    }
}

fn first_samples(parts: &[Part]) -> Option<Vec<u8>> {
    let all = parts.iter().map(|part| part.samples.first().cloned());
    Some(all.collect::<Option<Vec<_>>>()?.concat())
}
