// Rows whose keys and values are strings, and the scan that typed tables use too.
import { isTypeScript } from "pgraft:project";
import { refuse, show } from "./errors.js";
import { wellFormed } from "./json.js";

const host = pgraftHost;
const PAGE_ROWS_MAX = 65536;

/** @param {string} what @param {unknown} value */
export function text(what, value) {
  if (typeof value === "string") return wellFormed(what, value);
  // Released machines in JavaScript rely on this conversion, which loses no digit.
  const isPlain = Number.isFinite(value) || typeof value === "bigint" || typeof value === "boolean";
  return isPlain && !isTypeScript ? `${value}` : refuse(what, "a string (toJson makes one)", value);
}

/** @param {Data} data @param {Data} key */
function stored(data, key) {
  if (typeof data === "string") return data;
  throw new TypeError(`the row ${show(key).slice(0, 80)} is not text; read it through its table`);
}

/** Refuses a misspelled option. @param {object} options @param {string[]} known */
export function checkOptions(options, known) {
  if (options?.constructor !== Object) refuse("the options", "an object", options);
  for (const name in options) if (!known.includes(name)) refuse("an option", `one of ${known.join(", ")}`, name);
}

/** @type {(start: Data, end: Data, reverse: boolean, pageRows: number) => Generator<[Data, Data], void>} */
export function* scan(start, end, reverse, pageRows) {
  if (typeof reverse !== "boolean") refuse("reverse", "true or false", reverse);
  for (;;) {
    const [rows, more] = host.scan(start, end, pageRows, reverse, false);
    yield* rows;
    if (!more) return;
    const [last] = rows[rows.length - 1];
    if (reverse) {
      end = last;
      continue;
    }
    // The last key with one more byte could be too long, so this asks for the next key.
    const next = host.scan(last, end, 2, false, true)[0].find(([key]) => `${key}` !== `${last}`);
    if (!next) return;
    [start] = next;
  }
}

/** @type {typeof import("pgraft").storage} */
export const storage = {
  get(key) {
    const value = host.get(text("a key", key));
    return value === null ? null : stored(value, key);
  },
  put: (key, value) => host.put(text("a key", key), text("a value", value)),
  delete: (key) => host.delete(text("a key", key)),
  deleteRange: (start, end) => host.deleteRange(text("the start", start), text("the end", end)),
  *scan(start = "", end = "", options = {}) {
    checkOptions(options, ["reverse", "pageRows"]);
    const { reverse = false, pageRows = 100 } = options;
    if (typeof pageRows !== "number" || !(pageRows >= 1)) refuse("pageRows", "at least 1", pageRows);
    const rows = scan(text("the start", start), text("the end", end), reverse, Math.min(pageRows, PAGE_ROWS_MAX));
    for (const row of rows) yield [stored(row[0], row[0]), stored(row[1], row[0])];
  },
};
