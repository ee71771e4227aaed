//! Tests the page in a browser: headless Chromium, which `scripts/setup` installs.
//!
//! A screenshot is scaled down and compared with the stored one. The difference of the whole
//! picture and of each part of it is limited. `UPDATE_GOLDENFILES=1` stores a new screenshot; look
//! at it before you commit it.

use std::{fs, path::Path, process::Command};

use pgraft_judge::history::EventKind;
use pgraft_report::{Page, render};
use tempfile::TempDir;

use crate::{sample, structure};

const WIDTH: usize = 1_280;
const HEIGHT: usize = 1_900;
/// Height of the window. On a busy machine, Chromium leaves the last hundred rows blank, so the
/// window is higher than the part that is compared.
const WINDOW_HEIGHT: usize = HEIGHT + 300;
/// Pixels of the screenshot per pixel of the scaled picture, in each direction.
const SCALE: usize = 10;
/// Pixels of the scaled picture per tile, in each direction.
const TILE: usize = 16;
/// Maximum mean difference of two equal pictures. 1 is the difference between black and white.
const MEAN_MAX: f64 = 0.01;
/// Maximum mean difference within one tile of two equal pictures.
const TILE_MAX: f64 = 0.06;

/// A page in a browser with an empty profile. It uses only fonts that every machine has.
struct Browser {
    folder: TempDir,
}

impl Browser {
    fn with(html: &str) -> Browser {
        let folder = TempDir::new().expect("a folder");
        fs::write(folder.path().join("page.html"), html).expect("writes");
        let fonts = format!(
            "<fontconfig><dir>/usr/share/fonts/truetype/dejavu</dir><cachedir>{}</cachedir>\
             <include>/etc/fonts/conf.d</include></fontconfig>",
            folder.path().join("fonts").display()
        );
        fs::write(folder.path().join("fonts.conf"), fonts).expect("writes");
        Browser { folder }
    }

    /// Runs Chromium with these arguments and returns its output.
    fn run(&self, arguments: &[&str]) -> String {
        let at = |name: &str| self.folder.path().join(name).display().to_string();
        let output = Command::new("timeout")
            .args(["120", "chromium", "--headless", "--no-sandbox", "--disable-gpu"])
            .args(["--disable-quic", "--no-first-run", "--disable-background-networking"])
            .args(["--disable-component-update", "--disable-sync", "--hide-scrollbars"])
            .args(["--force-device-scale-factor=1", "--virtual-time-budget=5000"])
            .arg(format!("--window-size={WIDTH},{WINDOW_HEIGHT}"))
            .arg(format!("--user-data-dir={}", at("profile")))
            .args(arguments)
            .arg(format!("file://{}", at("page.html")))
            .env("FONTCONFIG_FILE", at("fonts.conf"))
            .output()
            .expect("timeout is part of coreutils");
        assert_ne!(
            output.status.code(),
            Some(127),
            "chromium is not installed, so nobody knows how the page looks: run scripts/setup"
        );
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "chromium failed: {stderr}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// The state that the page's script reports: the attributes of the root element.
    fn state(&self) -> String {
        let dom = self.run(&["--dump-dom"]);
        let (_, rest) = dom.split_once("<html ").expect("a page");
        rest.split_once('>').expect("an element").0.to_owned()
    }

    /// A screenshot of the page as PNG.
    fn screenshot(&self, arguments: &[&str]) -> Vec<u8> {
        let file = self.folder.path().join("page.png");
        let screenshot = format!("--screenshot={}", file.display());
        self.run(&[&[screenshot.as_str()], arguments].concat());
        fs::read(&file).expect("a picture")
    }
}

/// A scaled picture: red, green and blue from 0 to 1 per pixel, row by row.
struct Thumbnail(Vec<[f64; 3]>);

const THUMBNAIL_WIDTH: usize = WIDTH / SCALE;
const THUMBNAIL_HEIGHT: usize = HEIGHT / SCALE;

impl Thumbnail {
    fn of(bytes: &[u8]) -> Thumbnail {
        let mut decoder = png::Decoder::new(std::io::Cursor::new(bytes));
        decoder.set_transformations(png::Transformations::normalize_to_color8());
        let mut reader = decoder.read_info().expect("a PNG");
        let mut pixels = vec![0; reader.output_buffer_size().expect("a size")];
        let info = reader.next_frame(&mut pixels).expect("a picture");
        assert_eq!((info.width as usize, info.height as usize), (WIDTH, WINDOW_HEIGHT));
        let samples = info.color_type.samples();
        let share = 1.0 / (255.0 * (SCALE * SCALE) as f64);
        let mut small = vec![[0.0; 3]; THUMBNAIL_WIDTH * THUMBNAIL_HEIGHT];
        for (place, pixel) in pixels.chunks(samples).take(WIDTH * HEIGHT).enumerate() {
            let (x, y) = (place % WIDTH / SCALE, place / WIDTH / SCALE);
            for (sum, value) in small[y * THUMBNAIL_WIDTH + x].iter_mut().zip(pixel) {
                *sum += f64::from(*value) * share;
            }
        }
        Thumbnail(small)
    }

    /// A picture with one colour.
    fn blank(colour: [f64; 3]) -> Thumbnail {
        Thumbnail(vec![colour; THUMBNAIL_WIDTH * THUMBNAIL_HEIGHT])
    }

    /// Mean difference of the whole picture, and of the tile that differs most.
    fn difference(&self, other: &Thumbnail) -> (f64, f64) {
        let across = THUMBNAIL_WIDTH.div_ceil(TILE);
        let mut tiles = vec![(0.0, 0.0); across * THUMBNAIL_HEIGHT.div_ceil(TILE)];
        for (place, (one, two)) in self.0.iter().zip(&other.0).enumerate() {
            let (x, y) = (place % THUMBNAIL_WIDTH / TILE, place / THUMBNAIL_WIDTH / TILE);
            let tile: &mut (f64, f64) = &mut tiles[y * across + x];
            tile.0 += one.iter().zip(two).map(|(a, b)| (a - b).abs()).sum::<f64>() / 3.0;
            tile.1 += 1.0;
        }
        let mean = tiles.iter().map(|tile| tile.0).sum::<f64>() / self.0.len() as f64;
        (mean, tiles.iter().map(|(sum, pixels)| sum / pixels).fold(0.0, f64::max))
    }

    fn looks_like(&self, other: &Thumbnail) -> bool {
        let (mean, worst) = self.difference(other);
        mean < MEAN_MAX && worst < TILE_MAX
    }

    /// Mean brightness, from 0 for black to 1 for white.
    fn brightness(&self) -> f64 {
        self.0.iter().flatten().sum::<f64>() / (3 * self.0.len()) as f64
    }
}

fn sample_page() -> String {
    let history = sample::kept();
    render(&sample::page(&history))
}

#[test]
fn screenshot_matches_the_golden_file() {
    let picture = Browser::with(&sample_page()).screenshot(&[]);
    let file = sample::golden_path("sample.png");
    if sample::updates_golden_files() {
        fs::write(&file, &picture).expect("writes");
    }
    let kept = fs::read(&file).expect("a kept picture");
    let (seen, kept) = (Thumbnail::of(&picture), Thumbnail::of(&kept));
    let (mean, worst) = seen.difference(&kept);
    println!("differs by {mean:.5} in the mean and by {worst:.5} in the worst tile");
    if !seen.looks_like(&kept) {
        let now = Path::new(env!("CARGO_TARGET_TMPDIR")).join("report-now.png");
        fs::write(&now, &picture).expect("writes");
        panic!(
            "differs by {mean:.4} and {worst:.4}; compare {} with {}",
            now.display(),
            file.display()
        );
    }
}

/// Canary: the comparison must find a blank page, a page whose script did not run, and a page that
/// shows another time span.
#[test]
fn canary_another_picture_is_noticed() {
    let kept = Thumbnail::of(&fs::read(sample::golden_path("sample.png")).expect("a kept picture"));
    assert!(!Thumbnail::blank([1.0; 3]).looks_like(&kept), "{:?}", kept.difference(&kept));
    let without_script = sample_page().replace("\"use strict\";", "return;");
    let history = sample::kept();
    let mut elsewhere = sample::page(&history);
    elsewhere.offending.clear();
    for html in [without_script, render(&elsewhere)] {
        let seen = Thumbnail::of(&Browser::with(&html).screenshot(&[]));
        println!("differs by {:?}", seen.difference(&kept));
        assert!(!seen.looks_like(&kept));
    }
}

#[test]
fn follows_the_dark_mode_preference() {
    let browser = Browser::with(&sample_page());
    let light = Thumbnail::of(&browser.screenshot(&[])).brightness();
    let dark = browser.screenshot(&["--blink-settings=preferredColorScheme=0"]);
    let dark = Thumbnail::of(&dark).brightness();
    assert!(light > 0.85 && dark < 0.25, "light {light:.2}, dark {dark:.2}");
}

#[test]
fn script_runs_without_an_error() {
    let (hostile, page) = structure::hostile();
    let hostile = render(&Page { history: &hostile, ..page });
    let huge = structure::many(30_000, 20);
    let mut failing = structure::bare(&huge);
    failing.offending = vec![15_000];
    let many_clients = structure::many(2_000, 500);
    let all = sample::kept();
    let all = all.iter().filter(|event| matches!(event.kind, EventKind::Invoke(_))).count();
    let all = format!("data-operations=\"{all}\"");
    for (html, expected) in [
        (sample_page(), [all.as_str(), "data-offending=\"2\""]),
        (hostile, ["data-offending=\"2\"", all.as_str()]),
        (render(&structure::bare(&[])), ["data-operations=\"0\"", "data-drawn=\"0\""]),
        (render(&failing), ["data-operations=\"20000\"", "data-offending=\"1\""]),
        (render(&structure::bare(&huge)), ["data-operations=\"20000\"", "data-offending=\"0\""]),
        (render(&structure::bare(&many_clients)), ["data-offending=\"0\"", "data-state"]),
    ] {
        let state = Browser::with(&html).state();
        assert!(state.contains("data-state=\"drawn\""), "{state}");
        assert!(expected.iter().all(|part| state.contains(part)), "{expected:?} in {state}");
        assert!(!state.contains("broken"), "a text was run as a script: {state}");
    }
}

/// A script that uses the page's mouse and keyboard functions and checks the results.
const INTERACTION_SCRIPT: &str = r#"<script>
const root = document.documentElement;
const at = (name) => document.getElementById(name);
const tried = [];
const expect = (what, holds) => { if (!holds) tried.push(what); };
const soon = () => new Promise((resolve) => setTimeout(resolve, 50));
const press = (key) => at("detail").dispatchEvent(new KeyboardEvent("keydown", { key }));
(async () => {
  const first = at("shown").textContent;
  const readout = at("readout").textContent;
  expect("opens on the finding", readout.includes("proves the failure"));
  for (const name of ["to-all", "closer", "left", "right", "wider", "to-failure"]) {
    const before = at("shown").textContent;
    at(name).click();
    await soon();
    expect(`${name} moves`, at("shown").textContent !== before);
  }
  expect("back at the failure", at("shown").textContent === first);
  for (const key of ["ArrowLeft", "ArrowDown", "ArrowUp", "ArrowRight"]) {
    const before = at("readout").textContent;
    press(key);
    await soon();
    expect(`${key} selects another`, at("readout").textContent !== before);
  }
  for (const key of ["+", "-", "PageDown", "0", "Home"]) { press(key); await soon(); }
  expect("Home is the failing window", at("shown").textContent === first);
  at("previous").click();
  await soon();
  document.querySelectorAll("button.look")[1].click();
  await soon();
  expect("a look selects", at("readout").textContent.includes("proves the failure"));
  const box = at("detail").getBoundingClientRect();
  let found = false;
  for (let y = 100; y < box.height && !found; y += 4) {
    for (let x = 120; x < box.width && !found; x += 4) {
      const mouse = { clientX: box.left + x, clientY: box.top + y };
      at("detail").dispatchEvent(new PointerEvent("pointermove", mouse));
      found = !at("tip").hidden;
    }
  }
  expect("the mouse finds an operation", found && at("tip").textContent.includes("client"));
  const mouse = { clientX: box.left + 300, ctrlKey: true, deltaY: -100, cancelable: true };
  const before = at("shown").textContent;
  at("detail").dispatchEvent(new WheelEvent("wheel", mouse));
  await soon();
  expect("the wheel zooms", at("shown").textContent !== before);
  root.dataset.tried = tried.length === 0 ? "everything" : tried.join(", ");
})();
</script></body>"#;

#[test]
fn mouse_and_keyboard_do_what_the_page_says() {
    // A headless browser may never call requestAnimationFrame's callback, so a timer replaces it.
    let timer = "\"use strict\";\nwindow.requestAnimationFrame = (draw) => setTimeout(draw, 1);";
    let html =
        sample_page().replacen("\"use strict\";", timer, 1).replace("</body>", INTERACTION_SCRIPT);
    let state = Browser::with(&html).state();
    assert!(state.contains("data-state=\"drawn\""), "{state}");
    assert!(state.contains("data-tried=\"everything\""), "{state}");
}

/// Canary: the test must notice an error in the page's script.
#[test]
fn canary_an_error_in_the_script_is_seen() {
    let broken = sample_page().replace("\"role_periods\":", "\"no role periods\":");
    let state = Browser::with(&broken).state();
    assert!(state.contains("data-state=\"failed: "), "{state}");
}
