// Expressions whose results must be the same in a state machine and in Node.js.

const numbers = [0, -0, 1, -1, 0.5, -2.5, 1.005, 100, -50000, 2 ** 31, -(2 ** 31), 2 ** 32 + 1, 2 ** 53, -(2 ** 63), 1e21, 1e-7, 5e-324];
const bigints = [0n, 1n, -1n, -100n, -900000n, 2n ** 31n, -(2n ** 31n), 2n ** 53n + 1n, -(2n ** 63n), 2n ** 64n, -(10n ** 30n)];
const strings = ["", " ", "1", "-100", " 12 ", "1.50", "1e3", "0x1f", "-0x1", "0b11", "1_0", "12px", "1n", "ß", "İΣ", "e\u0301", "😀"];
const others = [NaN, Infinity, -Infinity, JSON.parse("-5e4"), null, undefined, true, [], [7], {}];
const BINARY = "+ - * / % < <= > >= == === & | ^".split(" ").map((it) => `a ${it} b`);
const OF_TWO = ["Math.max(a,b)", "Object.is(a,b)", "new Set([a,b]).size", "[a].includes(b)", "'a😀cdef'.slice(a,b)", "Date.UTC(2027,a,b)"];
const OF_ONE = `-a ~a +a ++a --a !a Number(a) BigInt(a) String(a) parseInt(a) parseFloat(a) a<<33 a>>>1 a>>3n a<<33n a>>70n a**3n
  BigInt.asIntN(64,a) BigInt.asUintN(64,a) BigInt.asUintN(32,a) BigInt.asIntN(7,a) a.toFixed(0) a.toFixed(2) a.toFixed(20)
  a.toPrecision(1) a.toPrecision(17) a.toExponential(2) a.toString(2) a.toString(16) Math.round(a) Math.trunc(a) Math.ceil(a)
  Math.fround(a) Math.sqrt(a) Math.clz32(a) Math.imul(a,a) JSON.stringify({b:a,2:[a],1:a},null,1) JSON.parse(a)
  a.toUpperCase() a.toLowerCase() a.normalize('NFKC') a.trim() a.padStart(5,'ab') a.split('') [...a] encodeURIComponent(a)
  a.replace(/(\\p{L})|\\d/gu,'$1$&') Uint8ClampedArray.of(a)[0] Int16Array.of(a)[0] BigInt64Array.of(a)[0]
  new(Date)(Number(a)).toISOString() new(Date)(Number(a)).toUTCString() new(Date)(0).setMonth(a)`.split(/\s+/);
const OF_ALL = ["a.toSorted()", "a.toSorted((x,y)=>String(x).length-String(y).length)", "Float64Array.from(a,Number).sort()"];
// The engine keeps a long concatenation as a tree.
const OF_LONG = "a==b a!=b a===b a<b a>=b a>9007199254740992n a==9007199254740993n new(Set)([a,b]).size ({[a]:1})[b] Object(a)==b";
const long = () => [512, 513, 9000].map((length) => "9007199254740993".padStart(length)).map((it) => [" ".repeat(2) + it, ["  ", it].join("")]);
const DAYS = `2027-03-01|2027-02-30|2027-13-01|2027-3-1|2027/03/01|3/1/2027|13/1/2027|1.3.2027|20270301|2027-03|0099-01-01|+012027-03-01
|March 1, 2027|Mon Mar 01 2027|Mon, 01 Mar 2027|1-Mar-2027|1 Sept. 2027|3/1/27|Mon Mar  1|soon`.split(/\n?\|/);
const TIMES = "|T14:00|T14:00:59.123456|t24:00:00|T23:59:60| 14:00:00| 4:05:06.5|, 2:00:00 PM| 12:30 am| 13:00 PM| 25:00".split("|");
const ZONES = "|Z|-05:00|-0500|-05|+05:30| -0330| +1| UTC| GMT-0500 (Eastern Time)| EST| PDT| CET| 2027| UTC 2027| ".split("|");

function shown(work) {
  try {
    const value = work();
    return `${typeof value} ${Object.is(value, -0) ? "-0" : escape(value)}`;
  } catch (error) {
    return error.code === 100 ? "refused" : "throws";
  }
}

function drawn(seed) {
  let state = seed % 2147483646 + 1;
  const below = (limit) => {
    state = (state * 48271) % 2147483647;
    return state % limit;
  };
  const digits = (most) => ["", "-"][below(2)] + Array.from({ length: 1 + below(most) }, () => below(10)).join("");
  return Array.from({ length: 8 }, () => [Number(`${digits(17)}e${below(24) - 18}`), BigInt(digits(40))]).flat();
}

// One line for each case of the group, or null after the last group.
export function query(_ctx, [seed, group]) {
  const values = [...numbers, ...bigints, ...strings, ...others, ...drawn(seed)];
  const [source, cases] = [
    ...[...BINARY, ...OF_TWO].map((it) => [it, () => values.flatMap((a) => values.map((b) => [a, b]))]),
    ...OF_ONE.map((it) => [it, () => values.map((a) => [a])]),
    ...OF_LONG.split(" ").map((it) => [it, long]),
    ...OF_ALL.map((it) => [it, () => [[values]]]),
    ...DAYS.map((day) => ["+new Date(a)", () => TIMES.flatMap((time) => ZONES.map((zone) => [day + time + zone]))]),
  ][group] ?? [];
  const work = new Function("a", "b", `return ${source}`);
  const text = (it) => (typeof it === "bigint" ? `${it}n` : typeof it === "string" ? `'${it}'` : String(it));
  return cases?.().map((given) => `${source} of ${given.map(text)}: ${shown(() => work(...given))}`) ?? null;
}

export const apply = () => null;
