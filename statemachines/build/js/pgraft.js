// The module "pgraft". pgraft.d.ts describes it.
import { refuse, rejection } from "./errors.js";
import { toMessage, wellFormed } from "./json.js";
import { text } from "./storage.js";

export { toJson } from "./json.js";
export { storage } from "./storage.js";
export { table } from "./table.js";
export { t } from "./types.js";

const host = pgraftHost;

/** @type {typeof import("pgraft").setTimer} */
export function setTimer(time) {
  if (time === null) return host.wakeAt(0);
  const timeMs = time instanceof Date ? time.getTime() : time;
  if (typeof timeMs !== "number" || Number.isNaN(timeMs)) refuse("the time", "a Date, a number or null", time);
  host.wakeAt(Math.min(Math.max(Math.ceil(timeMs), 1), Number.MAX_SAFE_INTEGER));
}

/** @type {typeof import("pgraft").wakeAt} */
export const wakeAt = (time) => setTimer(time === 0 ? null : time);

/** @param {unknown} value */
const message = (value) => (value instanceof Uint8Array ? value : toMessage(value));

/** @type {typeof import("pgraft").emit} */
export const emit = (topic, payload) =>
  host.emit(text("a topic", topic), typeof payload === "string" ? wellFormed("the event", payload) : message(payload));

/** @type {typeof import("pgraft").sendCommand} */
export const sendCommand = (machine, command) =>
  host.request(text("the name of a machine", machine), message(command ?? refuse("a command", "data", command)));

/** @type {typeof import("pgraft").log} */
export const log = console.log;

/** @type {typeof import("pgraft").reject} */
export function reject(code, why) {
  const error = { code, message: why };
  throw rejection(error) ? error : refuse("the code of a rejection", "an integer from 100 on", code);
}
