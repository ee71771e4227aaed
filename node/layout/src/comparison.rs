//! Judges, row by row, whether another module reads the rows of a machine as they were written.

use std::borrow::Cow;

use crate::difference::{self, Differences};
use crate::format::Format;
use crate::json;
use crate::tables::{Layout, Table};

/// The tables of the module that wrote the rows, beside those of the module that would read them.
#[derive(Debug)]
pub struct Comparison<'a> {
    old: Option<&'a Layout>,
    new: &'a Layout,
    /// One for each old table.
    fits: Vec<Fit<'a>>,
}

#[derive(Debug)]
enum Fit<'a> {
    Same,
    /// A row is right if this table can read it. The texts say why it may not.
    Readable(Cow<'a, Table>, Vec<String>),
    /// No row is right, for this reason.
    Wrong(String),
}

impl<'a> Comparison<'a> {
    /// Without `old`, a row is right if `new` can read it at all.
    pub fn new(old: Option<&'a Layout>, new: &'a Layout) -> Comparison<'a> {
        let fits = old.iter().flat_map(|old| &old.tables).map(|table| fit(table, new)).collect();
        Comparison { old, new, fits }
    }

    /// Judges a row that the old module has written.
    ///
    /// # Errors
    /// A sentence that names the table and the field.
    pub fn kept_row(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let Some(old) = self.old else { return self.new_row(key, value) };
        match (old.place_of(key).map(|place| &self.fits[place]), self.new.place_of(key)) {
            // What neither module reads does not become worse.
            (Some(Fit::Same), _) | (None, None) => Ok(()),
            (Some(Fit::Readable(table, doubts)), _) => read(table, key, value, doubts),
            (Some(Fit::Wrong(why)), _) => Err(why.clone()),
            (None, Some(place)) => Err(format!(
                "{} is new, but would get rows that are stored already",
                self.new.tables[place]
            )),
        }
    }

    /// Judges a row that the new module has written.
    ///
    /// # Errors
    /// As for [`Comparison::kept_row`].
    pub fn new_row(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let Some(place) = self.new.place_of(key) else {
            let (number, key) = (key.first().unwrap_or(&0), key.escape_ascii().to_string());
            return Err(format!(
                "the module lists no table for the row \"{key:.100}\" (table number {number})"
            ));
        };
        read(&self.new.tables[place], key, value, &[])
    }

    /// The old tables of which no row may remain.
    pub fn wrong_tables(&self) -> impl Iterator<Item = &'a Table> {
        let both = self.old_tables().zip(&self.fits);
        both.filter(|(_, fit)| matches!(fit, Fit::Wrong(_))).map(|(table, _)| table)
    }

    /// Whether the old module can write rows into its other tables that the new one cannot read.
    pub fn depends_on_values(&self) -> bool {
        self.fits.iter().any(|fit| matches!(fit, Fit::Readable(_, doubts) if !doubts.is_empty()))
    }

    /// The old tables that the new module's `migrate` would misread, each with the reason.
    pub fn misread_by_conversion(&self) -> impl Iterator<Item = (&'a Table, String)> {
        self.old_tables().filter_map(|table| {
            let readers = self.new.old_tables.iter().filter(|it| it.prefix() == table.prefix());
            let current = self.new.tables.iter().filter(|it| it.prefix() == table.prefix());
            // There can be one for each earlier schema.
            readers.clone().next()?;
            let all = readers.chain(current).map(|reader| differences(table, reader).err());
            let reasons: Vec<String> = all.collect::<Option<_>>()?;
            Some((table, format!("migrate would misread {table}: {}", reasons[0])))
        })
    }

    /// How a command in the compact format of the old module would be misread.
    pub fn misread_command(&self) -> Option<String> {
        let (old, new) = (self.old?.command.as_ref()?, self.new.command.as_ref()?);
        difference::between(old, new, "command").err()
    }

    /// What the descriptions leave open.
    pub fn doubts(&self) -> impl Iterator<Item = String> {
        self.old_tables().filter_map(|old| {
            let new = self.new.tables.iter().find(|new| new.prefix() == old.prefix())?;
            if [&old.key, &old.value, &new.key, &new.value].contains(&&Format::Raw) {
                return Some(format!("{old} is described only as bytes, and was not compared"));
            }
            if let (Some(parts), None) | (None, Some(parts)) = (&old.hidden, &new.hidden)
                && let Some(part) = parts.lines().find(|it| !it.ends_with(" as bytes"))
            {
                return Some(format!(
                    "in {old}, only one module describes {part}, so it was not compared"
                ));
            }
            (old.name != new.name).then(|| format!("{old} is now named {:?}", new.name))
        })
    }

    fn old_tables(&self) -> impl Iterator<Item = &'a Table> + use<'a> {
        self.old.into_iter().flat_map(|old| &old.tables)
    }
}

fn fit<'a>(old: &Table, layout: &'a Layout) -> Fit<'a> {
    let named = layout.tables.iter().find(|new| new.name == old.name);
    let new = match named.or_else(|| layout.tables.iter().find(|it| it.prefix() == old.prefix())) {
        None => return Fit::Wrong(format!("nothing would read the rows of {old}")),
        Some(new) if new.prefix() != old.prefix() => {
            return Fit::Wrong(format!("{old} has rows, but the module looks for them in {new}"));
        }
        Some(new) if new == old => return Fit::Same,
        Some(new) => new,
    };
    match differences(old, new) {
        Ok(doubts) if doubts.is_empty() => Fit::Readable(Cow::Borrowed(new), doubts),
        Ok(doubts) => Fit::Readable(Cow::Owned(without_changed_defaults(old, new)), doubts),
        Err(why) => Fit::Wrong(format!("in {old}, {why}")),
    }
}

fn differences(old: &Table, new: &Table) -> Differences {
    if let (Some(old), Some(new)) = (&old.hidden, &new.hidden)
        && let Some(part) = old.lines().find(|part| new.lines().all(|it| it != *part))
    {
        return Err(format!("the rows have {part}, but the module does not"));
    }
    let of_key = difference::between(&old.key, &new.key, "key")?;
    Ok([of_key, difference::between_values(&old.value, &new.value)?].concat())
}

/// A row that relies on such a default would change its value.
fn without_changed_defaults(old: &Table, new: &Table) -> Table {
    let mut new = new.clone();
    if let (Format::Struct(old), Format::Struct(new)) = (&old.value, &mut new.value) {
        for (old, new) in old.iter().zip(new) {
            new.default.take_if(|default| old.default.as_ref() != Some(default));
        }
    }
    new
}

fn read(table: &Table, key: &[u8], value: &[u8], doubts: &[String]) -> Result<(), String> {
    let mut json = Vec::with_capacity(256);
    let written = json::write(&table.key, &key[table.prefix().len()..], &mut json);
    written.map_err(|why| format!("in {table}, a key cannot be read: {why}"))?;
    let end = json.len();
    json::write(&table.value, value, &mut json).map_err(|why| {
        let key = String::from_utf8_lossy(&json[..end]);
        let why = if doubts.is_empty() { why } else { doubts.join(", and ") };
        format!("in {table}, the row {key:.100} cannot be read: {why}")
    })
}
