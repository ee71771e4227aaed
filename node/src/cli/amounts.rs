//! Parses the times and sizes of flags. A number without a unit has the unit of its flag.

use pgraft_node::settings::units;

fn fitting<T: TryFrom<u64>>(number: u64, text: &str) -> Result<T, String> {
    T::try_from(number).map_err(|_| format!("{text:?} is too large; write a smaller value"))
}

pub(super) fn milliseconds(text: &str) -> Result<u32, String> {
    fitting(units::milliseconds(text)?, text)
}

pub(super) fn bytes(text: &str) -> Result<usize, String> {
    fitting(units::bytes(text)?, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_keeps_its_unit() {
        assert_eq!(["5", "5s", "50d"].map(|it| milliseconds(it).ok()), [Some(5), Some(5000), None]);
        let all = ["5", "2min", "1500ms", "1000.0"].map(|it| units::seconds(it).ok());
        assert_eq!(all, [Some(5), Some(120), None, None]);
    }
}
