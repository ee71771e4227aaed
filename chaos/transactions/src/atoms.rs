//! Keys and values in eight bytes each.

use std::collections::HashMap;

/// An integer, or the number that [`Atoms`] has given to any other value.
pub type Atom = i64;

/// The atoms below this one stand for texts.
pub(crate) const INTEGER_MIN: Atom = Atom::MIN + (1 << 32);

/// The keys and values of a history that are not integers.
#[derive(Clone, Default)]
pub struct Atoms {
    numbers: HashMap<String, Atom>,
    texts: Vec<String>,
}

impl Atoms {
    pub(crate) fn of_text(&mut self, text: String) -> Atom {
        *self.numbers.entry(text).or_insert_with_key(|text| {
            self.texts.push(text.clone());
            Atom::MIN + (self.texts.len() - 1) as Atom
        })
    }

    /// The atom in EDN.
    pub fn show(&self, atom: Atom) -> String {
        let text = self.texts.get(atom.abs_diff(Atom::MIN) as usize);
        text.cloned().unwrap_or_else(|| atom.to_string())
    }
}
