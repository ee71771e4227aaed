//! Finds the end of a series of numbered files in the WAL archive, such as history files or
//! segments. A lookup can take a second, and there can be hundreds of files. So the search doubles
//! its step until a file is missing, and then halves it.

/// A search without I/O. The caller looks each [wanted](EndSearch::wanted) number up.
#[derive(Clone, Copy, Debug)]
pub struct EndSearch {
    /// All files before this number exist.
    end: u64,
    step: u64,
    is_doubling: bool,
}

impl EndSearch {
    /// Begins with this number.
    pub fn new(first: u64) -> EndSearch {
        EndSearch { end: first, step: 1, is_doubling: true }
    }

    /// The number to look up next, or `None` when the end is known.
    pub fn wanted(&self) -> Option<u64> {
        (self.step > 0).then(|| self.end + self.step - 1)
    }

    /// Records whether the archive has the wanted file.
    pub fn on_lookup_result(&mut self, is_found: bool) {
        if is_found {
            self.end += self.step;
        } else {
            self.is_doubling = false;
        }
        self.step = if self.is_doubling { self.step * 2 } else { self.step / 2 };
    }

    /// The number after the last file that was found.
    pub fn end(&self) -> u64 {
        self.end
    }
}
