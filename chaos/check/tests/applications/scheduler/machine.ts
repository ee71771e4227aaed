// A scheduler of periodic tasks. Its inputs are a timer that never ends, and the outcomes of commands that it
// sends to another machine.
//
// A task has a slot at every multiple of its period after its start. It runs once for all slots that have passed,
// unless its previous run has not ended. The other slots count as skipped, also those during a pause.
import { type Caller, type Context, type Infer, type Outcome, reject, sendCommand, setTimer, t, table } from "pgraft";

export const name = "scheduler";
export const version = "1.0.0";

const Task = t.struct({
  start: t.f64,
  period: t.u32,
  next: t.f64,
  paused: t.bool,
  runs: t.f64,
  skipped: t.f64,
  succeeded: t.f64,
  failed: t.f64,
  lastRun: t.option(t.f64),
  effect: t.option(t.u64),
});
type Task = Infer<typeof Task>;

const tasks = table("tasks", 1, t.string, Task);
// The tasks that are not paused, by their next slot.
const due = table("due", 2, t.struct({ at: t.date, task: t.string }), t.unit);
// The task of each run that has not ended.
const running = table("running", 3, t.u64, t.string);
export const tables = [tasks, due, running];

type Command = { task: string } & ({ action: "schedule"; period: number } | { action: "pause" | "resume" | "cancel" });

const slot = (task: string, row: Task) => ({ at: new Date(row.next), task });
const find = (task: string): Task => tasks.get(task) ?? reject(101, "there is no such task");
const arm = (): void => setTimer(due.first()?.[0].at ?? null);

function store(task: string, row: Task): void {
  tasks.put(task, row);
  if (!row.paused) due.put(slot(task, row), null);
}

// Moves to the first slot after `now`, and returns the number of slots that have passed.
function advance(row: Task, now: number): number {
  const passed = now < row.next ? 0 : Math.floor((now - row.next) / row.period) + 1;
  row.next += passed * row.period;
  return passed;
}

function cancel(task: string): void {
  const row = find(task);
  due.delete(slot(task, row));
  if (row.effect !== null) running.delete(row.effect);
  tasks.delete(task);
}

export function apply({ timeMs }: Context, _from: Caller, command: Command): number | null {
  const { task } = command;
  if (command.action === "schedule") {
    const { period } = command;
    if (!(period >= 1)) reject(100, "a period has at least 1 ms");
    if (tasks.has(task)) cancel(task);
    const counts = { runs: 0, skipped: 0, succeeded: 0, failed: 0 };
    store(task, { start: timeMs, period, next: timeMs + period, paused: false, ...counts, lastRun: null, effect: null });
  } else if (command.action === "cancel") {
    cancel(task);
  } else {
    const [row, paused] = [find(task), command.action === "pause"];
    if (row.paused === paused) reject(102, "the task has this state already");
    if (paused) due.delete(slot(task, row));
    else row.skipped += advance(row, timeMs);
    store(task, { ...row, paused });
  }
  arm();
  return tasks.get(task)?.next ?? null;
}

export function wake({ timeMs }: Context): void {
  for (const [key] of due.rows({ through: { at: new Date(timeMs) } }).toArray()) {
    const row = find(key.task);
    due.delete(key);
    row.skipped += advance(row, timeMs);
    if (row.effect === null) {
      row.effect = BigInt(sendCommand("worker", { run: key.task }));
      running.put(row.effect, key.task);
      row.lastRun = timeMs;
      row.runs += 1;
      row.skipped -= 1;
    }
    store(key.task, row);
  }
  arm();
}

export function effectDone(_ctx: Context, id: number, outcome: Outcome): void {
  const task = running.get(BigInt(id));
  if (task === undefined) return;
  const row = find(task);
  row["ok" in outcome ? "succeeded" : "failed"] += 1;
  running.delete(BigInt(id));
  tasks.put(task, { ...row, effect: null });
}

export const query = (_ctx: Context, { task }: { task: string }): Task | null => tasks.get(task) ?? null;

export function invariant({ timeMs }: Context): string | null {
  const all = tasks.rows().toArray();
  for (const [task, row] of all) {
    const { start, period, next, runs, skipped, lastRun, effect } = row;
    if (skipped < 0 || next !== start + (runs + skipped + 1) * period) return `${task} has left its slots`;
    if (next - period > timeMs) return `${task} has used a slot of the future`;
    if (lastRun !== null && lastRun >= next) return `${task} will run again for a slot before its last run`;
    if (runs !== row.succeeded + row.failed + (effect === null ? 0 : 1)) return `the runs of ${task} do not add up`;
    if (due.has(slot(task, row)) === row.paused) return `the next slot of ${task} is listed wrongly`;
    if (effect !== null && running.get(effect) !== task) return `the run of ${task} is not listed`;
  }
  if (due.count() !== all.filter(([, row]) => !row.paused).length) return "a listed slot has no task";
  return running.count() === all.filter(([, row]) => row.effect !== null).length ? null : "a listed run has no task";
}
