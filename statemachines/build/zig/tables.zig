//! Derives the description of the tables from their types, at compile time.

const std = @import("std");
const print = std.fmt.comptimePrint;

/// The rows whose keys begin with `prefix`. `key` is the type of the rest of the key.
///
/// `[]const u8` stands for text, `std.json.Value` for JSON, and `anyopaque` for any bytes. Other
/// types are stored as they are in memory, as with `std.mem.asBytes`.
pub const Table = struct { name: []const u8, prefix: []const u8 = "", key: type, value: type };

pub fn describe(comptime tables: []const Table) []const u8 {
    @setEvalBranchQuota(10_000_000);
    var list: []const u8 = "";
    for (tables) |table| {
        list = append(list, "{\"name\":" ++ quoted(table.name) ++ ",\"prefix\":" ++ quoted(table.prefix) ++
            ",\"key\":" ++ whole(table.key, table.name ++ ".key") ++
            ",\"value\":" ++ whole(table.value, table.name ++ ".value") ++
            ",\"hidden\":" ++ quoted(hidden(table.key, "key", false) ++ hidden(table.value, "value", false)) ++ "}");
    }
    return "{\"tables\":[" ++ list ++ "]}";
}

fn whole(comptime T: type, comptime path: []const u8) []const u8 {
    return switch (T) {
        []const u8 => "\"text\"",
        std.json.Value => "\"json\"",
        anyopaque => "\"raw\"",
        else => {
            refusePointers(T, path);
            return format(T);
        },
    };
}

/// A pointer is meaningless in the next call, which has new memory.
fn refusePointers(comptime T: type, comptime path: []const u8) void {
    switch (@typeInfo(T)) {
        .pointer => @compileError("machine.zig: a row cannot contain a pointer, but " ++ path ++ " has " ++
            @typeName(T) ++ "; store the data itself, for example in an array"),
        inline .optional, .array, .vector => |info| refusePointers(info.child, path),
        .error_union => |info| refusePointers(info.payload, path),
        .@"struct", .@"union" => for (std.meta.fieldNames(T)) |name| {
            refusePointers(@FieldType(T, name), path ++ "." ++ name);
        },
        else => {},
    }
}

fn format(comptime T: type) []const u8 {
    const bytes = print("{{\"array\":{d}}}", .{@sizeOf(T)});
    var list: []const u8 = "";
    switch (T) {
        void => return "\"unit\"",
        bool, f32, f64 => return quoted(@typeName(T)),
        u8, u16, u32, u64, u128, i8, i16, i32, i64, i128 => return quoted(@typeName(T) ++ "le"),
        else => {},
    }
    switch (@typeInfo(T)) {
        .@"enum" => {
            for (std.meta.fieldNames(T), 0..) |name, place| {
                if (@sizeOf(T) != 1 or place > 127 or @intFromEnum(@field(T, name)) != place) return bytes;
                list = append(list, "{\"name\":" ++ quoted(name) ++ ",\"format\":\"unit\"}");
            }
            return "{\"enum\":[" ++ list ++ "]}";
        },
        .@"struct" => |info| {
            if (info.layout == .@"packed") return bytes;
            for (std.meta.fieldNames(T)) |name| {
                const field = .{ quoted(name), @offsetOf(T, name), format(@FieldType(T, name)) };
                list = append(list, print("{{\"name\":{s},\"at\":{d},\"format\":{s}}}", field));
            }
            return print("{{\"record\":{{\"size\":{d},\"fields\":[{s}]}}}}", .{ @sizeOf(T), list });
        },
        else => return bytes,
    }
}

/// One line for each part of a type that its format shows only as bytes. An upgrade compares them.
fn hidden(comptime T: type, comptime path: []const u8, comptime is_inside: bool) []const u8 {
    if (T == []const u8 or T == std.json.Value or T == anyopaque) return "";
    const hides = is_inside or std.mem.startsWith(u8, format(T), "{\"array\"");
    var lines: []const u8 = "";
    switch (@typeInfo(T)) {
        inline .optional, .array, .vector => |info| {
            const shape = if (@typeInfo(T) == .optional) "?" else print("[{d}]", .{info.len});
            const is_text = info.child == u8 and @typeInfo(T) == .array and !is_inside;
            if (is_text) return path ++ " as bytes\n";
            lines = print("{s}{s} as {s} of {d} bytes\n", .{ path, shape, @tagName(@typeInfo(T)), @sizeOf(T) }) ++
                hidden(info.child, path ++ "[]", true);
        },
        .@"struct" => for (std.meta.fieldNames(T)) |name| {
            if (hides) lines = lines ++ print("{s}.{s} at bit {d}\n", .{ path, name, @bitOffsetOf(T, name) });
            lines = lines ++ hidden(@FieldType(T, name), path ++ "." ++ name, hides);
        },
        .@"union" => |info| {
            // These decide where the tag and the payload lie.
            var size = 0;
            var alignment = 0;
            for (std.meta.fieldNames(T)) |name| {
                size = @max(size, @sizeOf(@FieldType(T, name)));
                alignment = @max(alignment, @alignOf(@FieldType(T, name)));
            }
            lines = print("{s} as a union of {d} bytes, aligned to {d}\n", .{ path, size, alignment });
            if (info.tag_type) |Tag| lines = lines ++ hidden(Tag, path, true);
            for (std.meta.fieldNames(T)) |name| lines = lines ++ hidden(@FieldType(T, name), path ++ "." ++ name, true);
        },
        .@"enum" => for (std.meta.fieldNames(T)) |name| {
            if (hides) lines = lines ++ print("{s}.{s} as {d} in {d} bytes\n", .{ path, name, @intFromEnum(@field(T, name)), @sizeOf(T) });
        },
        else => if (hides) return path ++ " as " ++ @typeName(T) ++ "\n",
    }
    return lines;
}

fn append(comptime list: []const u8, comptime item: []const u8) []const u8 {
    return if (list.len == 0) item else list ++ "," ++ item;
}

fn quoted(comptime text: []const u8) []const u8 {
    var json: []const u8 = "\"";
    for (text) |byte| {
        const is_plain = byte >= ' ' and byte != '"' and byte != '\\';
        json = if (is_plain) json ++ [_]u8{byte} else json ++ print("\\u{x:0>4}", .{byte});
    }
    return json ++ "\"";
}
