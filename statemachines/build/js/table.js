// Typed tables, and the description of all tables.
import { Reader, Writer, unreadable } from "./bytes.js";
import { refuse } from "./errors.js";
import { END, checkOptions, scan, typedTables } from "./storage.js";
import { codec, encode } from "./types.js";

/** @typedef {import("pgraft").Range<unknown>} Range */

const host = pgraftHost;
const BOUNDS = ["from", "after", "through", "before", "within"];
const PAGE_ROWS = 64;

/** The first key after all keys with this prefix. @param {string} hex */
function prefixEnd(hex) {
  const bytes = Uint8Array.fromHex(hex);
  const last = bytes.findLastIndex((byte) => byte < 255);
  return last < 0 ? END : bytes.with(last, bytes[last] + 1).subarray(0, last + 1).toHex();
}

/** @param {import("./types.js").Codec} of @param {Data} bytes @param {number} at */
function decode(of, bytes, at) {
  const from = new Reader(/** @type {Uint8Array} */ (bytes), at);
  const value = of.read(from, true);
  return from.isAtEnd() ? value : unreadable();
}

class Table {
  #name;
  #number;
  #key;
  #value;
  #isListed = false;

  /** @param {string} name @param {number} number @param {unknown} key @param {unknown} value */
  constructor(name, number, key, value) {
    this.#name = typeof name === "string" ? name : refuse("the name of a table", "a string", name);
    this.#number = number === (number & 255) ? number : refuse(`the number of ${name}`, "from 0 to 255", number);
    this.#key = codec(key, `${name}.key`, true);
    this.#value = codec(value, `${name}.value`, false);
  }

  /** Returns the description, and allows the use of the table. */
  list() {
    this.#isListed = true;
    typedTables[this.#number] = this.#name;
    return { name: this.#name, number: this.#number, key: this.#key.format, value: this.#value.format };
  }

  #prefix() {
    if (!this.#isListed) {
      throw new Error(`list the table ${this.#name} in "export const tables", and use it only in functions`);
    }
    const out = new Writer();
    out.byte(this.#number);
    return out;
  }

  /** @param {unknown} key */
  #row(key, isStart = false) {
    const out = this.#prefix();
    this.#key.write(out, key, isStart);
    return out.finish();
  }

  /** @param {Range} range @returns {[Data, Data]} */
  #bounds(range, isRead = true) {
    checkOptions(range, BOUNDS);
    let start = this.#prefix().finish().toHex();
    let end = prefixEnd(start);
    for (const [bound, key] of Object.entries(range)) {
      // The first page has no key to begin after. But a forgotten value must not delete or show all rows.
      if (key === undefined && isRead && bound !== "within") continue;
      const first = this.#row(key, true).toHex();
      const next = prefixEnd(first);
      const low = { from: first, within: first, after: next }[bound] ?? start;
      const high = { through: next, within: next, before: first }[bound] ?? end;
      if (low > start) start = low;
      if (high < end) end = high;
    }
    if (start >= end) start = end = "00";
    return [Uint8Array.fromHex(start), Uint8Array.fromHex(end === END ? "" : end)];
  }

  /** @param {Range} range @param {boolean} reverse @param {number} pageRows @returns {Generator<[any, any], void>} */
  *#scan(range, reverse, pageRows) {
    for (const row of scan(...this.#bounds(range), reverse, pageRows)) {
      yield [decode(this.#key, row[0], 1), decode(this.#value, row[1], 0)];
    }
  }

  /** @param {unknown} key */
  get(key) {
    const bytes = host.get(this.#row(key));
    return bytes === null ? undefined : decode(this.#value, bytes, 0);
  }

  /** @param {unknown} key */
  has(key) {
    return host.get(this.#row(key)) !== null;
  }

  /** @param {unknown} key @param {unknown} value */
  put(key, value) {
    host.put(this.#row(key), encode(this.#value, value));
  }

  /** @param {unknown} key */
  delete(key) {
    return host.delete(this.#row(key));
  }

  /** @param {{ reverse?: boolean }} options */
  rows(options = {}) {
    checkOptions(options, [...BOUNDS, "reverse"]);
    const { reverse = false, ...range } = options;
    return this.#scan(range, reverse, PAGE_ROWS);
  }

  first(range = {}) {
    return this.#scan(range, false, 1).next().value ?? undefined;
  }

  last(range = {}) {
    return this.#scan(range, true, 1).next().value ?? undefined;
  }

  count(range = {}) {
    return host.count(...this.#bounds(range), 2 ** 32 - 1);
  }

  /** @param {object} range */
  deleteRange(range) {
    return host.deleteRange(...this.#bounds(range, false));
  }
}

/** @type {typeof import("pgraft").table} */
export const table = (name, number, key, value) => new Table(name, number, key, value);

/** @param {string} name @param {unknown} tables */
export function describe(name, tables) {
  if (!Array.isArray(tables)) refuse(name, "an array", tables);
  return tables.map((one) => (one instanceof Table ? one.list() : { key: "text", ...one }));
}
