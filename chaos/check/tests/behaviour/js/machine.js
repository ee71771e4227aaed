// The commands of behaviour.rs in JavaScript, and the cases of cases.js.
import { emit, reject, sendCommand, storage } from "pgraft";
import { cases } from "./cases.js";

export { tables } from "./typed.js";

export function apply(_ctx, _from, command) {
  if (Array.isArray(command)) return command;
  if (command.send) return [1, 2, 3].map(() => sendCommand("behaviour", { ticket: true }));
  if (command.ticket) return storage.put(`ticket/${crypto.randomUUID()}`, "");
  if (typeof command === "object") {
    storage.put("begun", "");
    return cases[command.case][1]();
  }
  storage.put(command, "x".repeat(65536));
  if (command[0] === "r") reject(101, "rejected");
  if (command[0] === "a") throw new Error("failed"); // the assertion
  return Math.random();
}

export const query = (_ctx, what) => (what === "cases" ? cases.map(([result]) => result) : [...storage.scan()].length);

export const check = (_ctx, _from, command) => (command.result ? JSON.parse(command.result) : command);

export const effectDone = () => emit("random", Math.random());

export const migrate = async (_ctx, _from, step) => ["more", "done", undefined, true, "More", 1][step];
