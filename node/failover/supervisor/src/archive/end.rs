//! Finds the end of a series of numbered files with an exponential search. A lookup can take a
//! second, and each take-over leaves a hundred history files.

/// The driver looks each [wanted](EndSearch::wanted) number up.
#[derive(Clone, Copy, Debug)]
pub struct EndSearch {
    end: u64,
    step: u64,
    grows: bool,
}

impl EndSearch {
    /// Begins with this number.
    pub fn new(first: u64) -> EndSearch {
        EndSearch { end: first, step: 1, grows: true }
    }

    /// `None` when the end is known.
    pub fn wanted(&self) -> Option<u64> {
        (self.step > 0).then(|| self.end + self.step - 1)
    }

    /// Whether the archive has the wanted file.
    pub fn note(&mut self, is_found: bool) {
        self.end += if is_found { self.step } else { 0 };
        self.grows &= is_found;
        self.step = if self.grows { self.step * 2 } else { self.step / 2 };
    }

    /// The number after the last file that was found.
    pub fn end(&self) -> u64 {
        self.end
    }
}
