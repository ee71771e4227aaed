// Commands with their results: the reply, or "!" and a part of the rejection.
import { reject, setTimer, storage, toJson, wakeAt } from "pgraft";
import "./lib/rules.js";
import { rules } from "lib/shared.js";
import { typedCases } from "./typed.js";

const depth = (n) => n && depth(n - 1) + 1;
const later = (work) => Promise.resolve().then(work);
const never = () => new Promise(() => {});
const decode = (hex, options) => new TextDecoder("utf-8", options).decode(Uint8Array.fromHex(hex));

export const cases = [
  ['"1"', async () => { await later(() => storage.put("a", "1")); return storage.get("a"); }],
  ["101", () => later(() => reject(101, "no")).catch((error) => error.code)],
  ["500", async () => (await Promise.all(Array.from({ length: 500 }, () => later()))).length],
  ["[1,2]", () => Array.fromAsync((async function* () { yield 1; yield 2; })())],
  ["1", async () => { for await (const one of (async function* () { yield 1; yield 2; })()) return one; }],
  ["!101 no", () => later(() => reject(101, "no"))],
  ["!101 no", () => void later(() => reject(101, "no"))],
  ["!101 no", () => queueMicrotask(() => reject(101, "no"))],
  ["!never ends", never],
  ["!never ends", () => void never()],
  ["!await it", () => [later()]],
  ["!Generator", function* () { yield 1; }],
  ["!call reject", () => new Error("returned")],
  ["!from 100 on", () => reject(2 ** 32 + 101, "no")],
  ['["added"]', () => rules],
  ["1000", () => depth(1000)],
  ["!stack size exceeded\n    at depth", () => depth(1e6)],
  ["!cases.js:7", () => depth(1e6)],
  ["!at endless", function endless() { endless(); }],
  ["!4 the module's recursion is too deep", () => JSON.parse("[".repeat(1e5))],
  ["!a value must be a string", () => storage.put("a", [1, 2])],
  ["!a value must be a string", () => storage.put("a", new Date())],
  ["!a key must be a string", () => storage.get(undefined)],
  ["!the end must be a string", () => storage.deleteRange("a")],
  ["!the end must be a string", () => [...storage.scan("a", null)]],
  ["!an option must be", () => [...storage.scan("", "", { reversed: true })]],
  ['[["begun",""]]', () => [...storage.scan("", "", { pageRows: Infinity })]],
  ["!the time must be", () => wakeAt(undefined)],
  ["!the time must be", () => setTimer("2100-01-01")],
  ["!surrogate", () => storage.get("\ud83d")],
  ["!surrogate", () => toJson({ title: "\ud83d" })],
  ["!NaN", () => [NaN]],
  ["!Map", () => new Map([[1, 2]])],
  ["!Invalid Date", () => new Date(NaN)],
  ["!1n", () => toJson(1n)],
  ["!Uint8Array", () => toJson(Uint8Array.of(1))],
  ['[18446744073709551616,{"hex":"01"},"1970-01-01T00:00:00.001Z"]', () => [2n ** 64n, Uint8Array.of(1), new Date()]],
  ['{"hex":"c3a9efbfbd"}', () => new TextEncoder().encode("é\ud83d")],
  ['{"read":1,"written":2}', () => new TextEncoder().encodeInto("éé", new Uint8Array(3))],
  ['"é\ufffda\ufffd\ufffd"', () => decode("efbbbfc3a9e28261eda0")],
  ["!UTF-8", () => decode("ff", { fatal: true })],
  ['["","é"]', (one = new TextDecoder()) => [0xc3, 0xa9].map((it) => one.decode(Uint8Array.of(it), { stream: true }))],
  ["null", () => console.log("%s", globalThis, Symbol("a"), 1n, Object.create(null), new Error("shown"))],
  ...typedCases,
];
