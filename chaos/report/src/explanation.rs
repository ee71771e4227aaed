//! Sections that explain a verdict: lines of text, or the picture of a cycle of transactions.

use crate::html::{escaped, shortened};

/// Of a longer cycle, only the beginning is drawn.
const MEMBERS_MAX: usize = 50;
/// Sizes in the picture, in pixels.
const LEFT: usize = 50;
const BOX_WIDTH: usize = 460;
const LINE_HEIGHT: usize = 18;
const GAP: usize = 44;

/// A section of the page.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// Its heading.
    pub title: String,
    /// Its text, if it has no cycle.
    pub lines: Vec<String>,
    /// Each member comes before the next, and the last before the first.
    pub cycle: Vec<CycleMember>,
}

/// A box of the picture, and the arrow that leaves it.
#[derive(Clone, Debug)]
pub struct CycleMember {
    /// The first line in the box.
    pub name: String,
    /// The other lines.
    pub steps: Vec<String>,
    /// The kind of the arrow.
    pub label: String,
    /// A sentence beside the arrow.
    pub reason: String,
}

impl Explanation {
    /// A section with text.
    pub fn of_lines(title: &str, lines: Vec<String>) -> Explanation {
        Explanation { title: title.to_owned(), lines, cycle: Vec::new() }
    }

    pub(crate) fn html(&self) -> String {
        let body = match self.cycle.is_empty() {
            true => format!("<pre>{}</pre>", escaped(&self.lines.join("\n"))),
            false => picture(&self.cycle),
        };
        let title = escaped(&self.title);
        format!("<section class=\"explanation\">\n<h2>{title}</h2>\n{body}\n</section>\n")
    }
}

/// The boxes stand below each other, and the last arrow leads back up.
fn picture(cycle: &[CycleMember]) -> String {
    let (mut parts, mut y, arrow_x) = (Vec::new(), 2, LEFT + 40);
    let text = |x: usize, y: usize, bold: &str, rest: &str| {
        let (bold, rest) = (escaped(bold), escaped(rest));
        format!("<text x=\"{x}\" y=\"{y}\"><tspan>{bold}</tspan> {rest}</text>")
    };
    for (place, member) in cycle.iter().enumerate().take(MEMBERS_MAX) {
        let height = LINE_HEIGHT * (member.steps.len() + 1) + 12;
        parts.push(format!(
            "<rect x=\"{LEFT}\" y=\"{y}\" width=\"{BOX_WIDTH}\" height=\"{height}\" rx=\"6\"/>"
        ));
        parts.push(text(LEFT + 12, y + LINE_HEIGHT, &member.name, ""));
        for (line, step) in (2..).zip(&member.steps) {
            parts.push(text(LEFT + 12, y + line * LINE_HEIGHT, "", &shortened(step, 56)));
        }
        y += height;
        let rest = match place + 1 == cycle.len() {
            true => format!("H10 V20 H{LEFT} m-9 -6 l9 6 l-9 6"),
            false => "m-6 -9 l6 9 l6 -9".to_owned(),
        };
        parts.push(format!("<path d=\"M{arrow_x} {y} v{GAP} {rest}\"/>"));
        parts.push(text(
            arrow_x + 14,
            y + GAP / 2 + 4,
            &member.label,
            &shortened(&member.reason, 110),
        ));
        y += GAP;
    }
    if cycle.len() > MEMBERS_MAX {
        y += LINE_HEIGHT;
        parts.push(text(LEFT, y, "", &format!("{} more transactions", cycle.len() - MEMBERS_MAX)));
    }
    format!("<svg width=\"1060\" height=\"{}\">\n{}\n</svg>", y + 6, parts.join("\n"))
}
