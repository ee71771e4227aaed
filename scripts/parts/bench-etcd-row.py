# Prints one row of the table of scripts/bench-etcd: the medians of the measurements in a folder.
import json, statistics, sys
home, operation, clients = sys.argv[1:]
def medians(name):
    runs = [json.loads(line) for line in open(f"{home}/{name}.json")]
    for run, ticks in zip(runs, open(f"{home}/{name}.cpu")):  # the client warms up for one second
        run["cpu_us"] = int(ticks) * 1e4 / (run["per_second"] * (run["seconds"] + 1))
    result = {key: statistics.median(run[key] for run in runs) for key in ("per_second", "p50_ms", "p99_ms", "cpu_us")}
    return result | {"errors": sum(run["errors"] for run in runs)}
etcd, pgraft = medians("etcd"), medians("pgraft")
unit = "p50_ms" if operation == "watch" else "per_second"
print(f"{operation:7} {clients:>7}  {etcd[unit]:8.1f} {pgraft[unit]:8.1f} {pgraft[unit] / etcd[unit]:6.2f}"
      f"  {etcd['p99_ms']:8.1f} {pgraft['p99_ms']:8.1f}  {etcd['cpu_us']:8.0f} {pgraft['cpu_us']:8.0f}"
      f"  {etcd['errors'] + pgraft['errors']:6}")
