// Rows whose keys and values are strings, and the scan that typed tables use too.
import { isTypeScript } from "pgraft:project";
import { refuse, show } from "./errors.js";
import { wellFormed } from "./json.js";

const host = pgraftHost;
const PAGE_ROWS_MAX = 65536;
/** Ranges are computed with hexadecimal keys, which compare as strings. This follows them all. */
export const END = "g";
/** The names of the typed tables by their numbers, which begin their keys. @type {string[]} */
export const typedTables = [];

/** @param {string} what @param {unknown} value */
export function text(what, value) {
  if (typeof value === "string") return wellFormed(what, value);
  // Released machines in JavaScript rely on this conversion, which loses no digit.
  const isPlain = Number.isFinite(value) || typeof value === "bigint" || typeof value === "boolean";
  return isPlain && !isTypeScript ? `${value}` : refuse(what, "a string (toJson makes one)", value);
}

/** @param {unknown} given */
function ownKey(given) {
  const key = text("a key", given);
  const table = typedTables.length > 0 && typedTables[host.encode(key)[0]];
  return table ? refuse("the first byte of a key", `other than the number of the table ${table}`, key) : key;
}

/** The parts of a range that belong to no typed table. @type {(start: unknown, end: unknown) => Data[][]} */
function ownRanges(start, end) {
  const range = [text("the start", start), text("the end", end)];
  if (typedTables.length === 0) return [range];
  const [low, high] = range.map((key) => host.encode(key).toHex());
  const gaps = [["", END]];
  typedTables.forEach((_name, number) => {
    gaps[gaps.length - 1][1] = Uint8Array.of(number).toHex();
    if (number < 255) gaps.push([Uint8Array.of(number + 1).toHex(), END]);
  });
  return gaps
    .map(([from, to]) => [[low, from].sort()[1], [high || END, to].sort()[0]])
    .filter(([from, to]) => from < to)
    .map((part) => part.map((hex) => Uint8Array.fromHex(hex === END ? "" : hex)));
}

/** @param {Data} data @param {Data} key */
function stored(data, key) {
  const decoded = typeof data === "string" ? data : host.decode(data);
  if (decoded !== null) return decoded;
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
    const value = host.get(ownKey(key));
    return value === null ? null : stored(value, key);
  },
  put: (key, value) => host.put(ownKey(key), text("a value", value)),
  delete: (key) => host.delete(ownKey(key)),
  deleteRange: (start, end) => ownRanges(start, end).reduce((rows, [from, to]) => rows + host.deleteRange(from, to), 0),
  *scan(start = "", end = "", options = {}) {
    checkOptions(options, ["reverse", "pageRows"]);
    const { reverse = false, pageRows = 100 } = options;
    if (typeof pageRows !== "number" || !(pageRows >= 1)) refuse("pageRows", "at least 1", pageRows);
    const ranges = ownRanges(start, end);
    for (const [from, to] of reverse ? ranges.reverse() : ranges) {
      const rows = scan(from, to, reverse, Math.min(pageRows, PAGE_ROWS_MAX));
      for (const row of rows) yield [stored(row[0], row[0]), stored(row[1], row[0])];
    }
  },
};
