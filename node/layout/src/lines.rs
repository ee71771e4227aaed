//! Writes rows as lines of JSON.

use std::sync::Arc;

use crate::format::Format;
use crate::json;
use crate::tables::Layout;

/// Writes the rows of a machine, or those of one table.
#[derive(Debug)]
pub struct Lines {
    layout: Option<Arc<Layout>>,
    prefix: Vec<u8>,
}

impl Lines {
    /// `table` is a name or a number.
    ///
    /// # Errors
    /// When there is no such table.
    pub fn new(layout: Option<Arc<Layout>>, table: Option<&str>) -> Result<Lines, String> {
        let Some(wanted) = table else { return Ok(Lines { layout, prefix: Vec::new() }) };
        let tables = layout.as_ref().map_or(&[][..], |layout| layout.tables());
        let named = tables.iter().find(|table| table.name.eq_ignore_ascii_case(wanted));
        if let Some(prefix) = named.map(|it| it.prefix().to_vec()).or_else(|| number(wanted)) {
            return Ok(Lines { layout, prefix });
        }
        let names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
        Err(match names.is_empty() {
            true => format!("the module describes no table {wanted:?}; give its number, or none"),
            false => format!("there is no table {wanted:?}; the tables are {}", names.join(", ")),
        })
    }

    /// The first bytes of the wanted keys.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Appends the line of a row. Bytes that the description does not explain are shown as they
    /// are.
    pub fn write(&self, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        let table = self.layout.as_ref().and_then(|all| Some(&all.tables[all.place_of(key)?]));
        out.extend(b"{\"table\":");
        json::write_plain(&table.map(|table| &table.name), out);
        let parts = match table {
            Some(table) => [(&table.key, &key[table.prefix().len()..]), (&table.value, value)],
            None => [(&Format::Raw, key), (&Format::Raw, value)],
        };
        let mut error = None;
        for (name, (format, bytes)) in [",\"key\":", ",\"value\":"].into_iter().zip(parts) {
            out.extend(name.as_bytes());
            let start = out.len();
            if let Err(why) = json::write(format, bytes, out) {
                out.truncate(start);
                json::write_hex(bytes, out);
                error = Some(why);
            }
        }
        if let Some(why) = error {
            out.extend(b",\"error\":");
            json::write_plain(&why, out);
        }
        out.extend(b"}\n");
    }
}

fn number(text: &str) -> Option<Vec<u8>> {
    Some(vec![text.parse().ok()?])
}
