// Compares the results of the state machine with those of Node.js. Only a date in an unusual format may be refused.
import { readFileSync } from "node:fs";
import { query } from "./cases.mjs";

const USUAL = /'(2027-03-01|Mon, 01 Mar 2027) 14:00:00(|Z|-05:00|-0500|-05| UTC| EST)'/;
const results = JSON.parse(readFileSync("results.json", "utf8"));
const differences = results.flatMap((lines, group) => {
  const wanted = query(null, [Number(process.argv[2]), group]);
  const isRight = (line, place) => line === wanted[place] || (line.endsWith("refused") && !USUAL.test(line));
  return lines.flatMap((line, place) => (isRight(line, place) ? [] : [`${line}, but in Node.js ${wanted[place]}`]));
});
console.log(differences.slice(0, 20).join("\n") || `${results.flat().length} results agree`);
process.exitCode = differences.length > 0 ? 1 : 0;
