//! The commands of behaviour.rs in Zig.

const std = @import("std");
const pgraft = @import("pgraft");

pub const name = "behaviour";
pub const version = "1.0.0";
pub const tables = [_]pgraft.Table{.{ .name = "rows", .key = []const u8, .value = struct { name: ?[2]u8 } }};

var value: [65536]u8 = @splat(0);
var reply: u64 = 0;

pub fn apply(ctx: pgraft.Context, from: pgraft.Caller, payload: []const u8) pgraft.Outcome {
    const key = payload[1 .. payload.len - 1];
    pgraft.storage.put(key, &value);
    if (key[0] == 'r') return .reject(101, "rejected");
    pgraft.assert(key[0] != 'a', @src()); // the assertion
    var random = pgraft.random(ctx, from);
    reply = random.next();
    return .{ .ok = std.mem.asBytes(&reply) };
}

pub fn query(_: pgraft.Context, _: []const u8) pgraft.Outcome {
    var count: usize = 0;
    var start: ?[]const u8 = "";
    while (start) |key| : (count += 1) {
        var page = pgraft.storage.scan(key, "", 1, false);
        start = pgraft.storage.keyAfter((page.next() orelse break).key, "");
    }
    return .{ .ok = "0123456789"[count..][0..1] };
}
