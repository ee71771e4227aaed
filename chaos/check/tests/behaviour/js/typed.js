// The cases for typed tables. The last one writes a row with every type.
import { setTimer, storage, t, table } from "pgraft";

const all = table("all", 1, t.tuple(t.string, t.i32, t.date, t.bytes, t.option(t.u64)), t.struct({
  small: t.tuple(t.i8, t.u8, t.i32, t.f64, t.bool),
  big: t.list(t.i128),
  at: t.option(t.date),
  files: t.map(t.string, t.bytes),
  state: t.enum("open", "closed"),
  paid: t.oneOf({ cash: t.u16, card: t.string }),
}));
const pairs = table("pairs", 255, t.struct({ a: t.u8, b: t.i16 }), t.unit);
export const tables = [all, pairs];

const key = ["a\0", -2, new Date(-1), Uint8Array.of(0, 255), 2n ** 64n - 1n];
const row = {
  small: [-128, 255, -(2 ** 31), 0.5, true],
  big: [-(2n ** 127n), 2n ** 53n + 1n],
  at: new Date(1234),
  files: new Map([["é", Uint8Array.of(7)]]),
  state: "closed",
  paid: { card: "x" },
};
const put = (change) => () => all.put(key, { ...row, ...change });
const shown = (value) => JSON.stringify(value, (_, it) => (typeof it === "bigint" ? `${it}n` : it instanceof Map ? [...it] : it));

function filled() {
  for (const a of [255, 1]) for (let b = -40; b < 40; b++) pairs.put({ a, b }, null);
  return pairs;
}

export const typedCases = [
  ["!all.value.small[1] must be an integer from 0 to 255, not 256", put({ small: [0, 256, 0, 0, true] })],
  ["!must be a bigint", put({ big: [1] })],
  ["!all.value.at must be a valid Date", put({ at: undefined })],
  ["!one of open, closed", put({ state: "new" })],
  ["!one of cash, card", put({ paid: { cash: 1, card: "" } })],
  ["!surrogate", put({ paid: { card: "\ud83d" } })],
  ['!declared, not "more"', put({ more: 1 })],
  ["!an array of 5", () => all.get(["a"])],
  ["!pairs.key.a must be", () => pairs.deleteRange({ within: { b: 1 } })],
  ["!pairs.key.a must be", () => pairs.deleteRange({ within: {} })],
  ["!an array of 5", () => all.deleteRange({ within: [] })],
  ["1", () => filled().deleteRange({ within: new (class { a = 1; get b() { return 2; } })() })],
  ["!the number of the table all", () => storage.put("\x01a", "")],
  ['[["3","","1"],1,2,161]', () => {
    all.put(key, row);
    filled();
    storage.put("\0", "1");
    storage.put("é", "3");
    const values = Array.from(storage.scan("", "", { reverse: true }), ([, value]) => value);
    return [values, storage.deleteRange("a", "c"), storage.deleteRange("", ""), all.count() + pairs.count()];
  }],
  ["!an option must be", () => pairs.deleteRange({ to: { a: 1 } })],
  ["!list the table", () => table("other", 2, t.unit, t.unit).get(null)],
  ["[160,160]", () => [false, true].map((reverse) => [...filled().rows({ reverse })].length)],
  ["[80,0,80]", () => ["within", "after", "before"].map((bound) => filled().count({ [bound]: { a: 255 } }))],
  ['[{"a":1,"b":-1},null]', () => filled().last({ through: { a: 1, b: -1 } })],
  ["[120,40]", () => [filled().deleteRange({ from: { a: 1, b: 0 } }), pairs.count()]],
  ["true", () => {
    setTimer(0);
    all.put(key, row);
    return shown(all.first({ within: ["a\0"] })) === shown([key, row]);
  }],
];
