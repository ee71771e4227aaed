//! Repairs what editors and `cat` do to PEM files. The parsers of the libraries skip a block that
//! does not begin exactly at the start of a line, and report nothing.

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The blocks of a PEM file in their standard form, without the text between them.
///
/// Accepts byte order marks, UTF-16, all kinds of line ends, indentation, and a block that begins
/// where the one before it ends. A block whose lines begin with other text, such as `#`, is a
/// comment.
///
/// # Errors
/// The reason, if a block is incomplete.
pub fn standard_pem(file: &[u8]) -> Result<String, String> {
    // PEM is ASCII. So this decodes UTF-16, too, even if only a part of the file has that encoding.
    let ascii = file.iter().filter(|byte| (1..0x80).contains(*byte));
    let text: String = ascii.map(|byte| char::from(*byte)).collect();
    let (mut rest, mut blocks) = (text.trim_start(), Vec::new());
    while !rest.is_empty() {
        let number = blocks.len() + 1;
        if let Some(block) = rest.strip_prefix(BEGIN) {
            let incomplete = || format!("block {number} has no matching line {END}...");
            let (label, block) = block.split_once(DASHES).ok_or_else(incomplete)?;
            let end = format!("{END}{label}{DASHES}");
            let found = block.split_once(&end).filter(|(body, _)| !body.contains(BEGIN));
            let (body, after) = found.ok_or_else(incomplete)?;
            let body = body.split_whitespace().collect::<Vec<_>>().join("\n");
            blocks.push(format!("{BEGIN}{label}{DASHES}\n{body}\n{end}\n"));
            rest = after;
        } else if rest.starts_with(END) {
            return Err(format!("block {number} has no line that starts with {BEGIN}..."));
        } else {
            rest = rest.split_once(['\n', '\r']).map_or("", |(_, after)| after);
        }
        rest = rest.trim_start();
    }
    Ok(blocks.concat())
}
