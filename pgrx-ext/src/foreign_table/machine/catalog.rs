//! Creates the foreign tables of a machine, and matches their columns with its present fields.

use std::ptr;

use pgrx::fcinfo::direct_function_call;
use pgrx::prelude::*;
use pgrx::{PgList, PgRelation};

use pgraft_host::{Column, ColumnType, Layout, Table};

use super::snapshot::Snapshot;
use crate::encoding;
use crate::foreign_table::conditions::Key;
use crate::foreign_table::text;
use crate::sql::machine_data::denied;
use crate::sql_error::SqlError;

/// A foreign table, as the catalog has it.
pub(super) struct Declared {
    pub(super) machine: String,
    pub(super) table: String,
    pub(super) attributes: Vec<Attribute>,
}

/// A column of a foreign table.
#[derive(Clone)]
pub(super) struct Attribute {
    pub(super) number: i16,
    pub(super) field: String,
    /// A result of [`part_of`], because key and value can have fields with the same name.
    part: Option<String>,
    pub(super) type_id: pg_sys::Oid,
    has_modifier: bool,
}

impl Declared {
    /// Raises an error unless `role` may read the rows of machines; 0 is the current role.
    ///
    /// # Safety
    /// The table must be a foreign table, and locked.
    pub(super) unsafe fn of(id: pg_sys::Oid, role: pg_sys::Oid) -> Declared {
        // SAFETY: see above.
        unsafe {
            let (foreign, relation) = (&*pg_sys::GetForeignTable(id), PgRelation::open(id));
            let [machine, table] = options(foreign.options, ["machine", "table"]);
            let machine = machine.unwrap_or_else(|| {
                SqlError::invalid("the foreign table lacks the option \"machine\"")
                    .hint("Create it with IMPORT FOREIGN SCHEMA.")
                    .raise()
            });
            check_access(foreign.serverid, role, &machine);
            let attribute = |it: &pg_sys::FormData_pg_attribute| {
                let [field, part] =
                    options(pg_sys::GetForeignColumnOptions(id, it.attnum), ["field", "part"]);
                let field = field.unwrap_or_else(|| text(it.attname.data.as_ptr()));
                Attribute {
                    number: it.attnum,
                    field,
                    part,
                    type_id: it.atttypid,
                    has_modifier: it.atttypmod >= 0,
                }
            };
            let all = relation.tuple_desc();
            let attributes = all.iter().filter(|it| !it.attisdropped).map(attribute).collect();
            Declared {
                machine,
                table: table.unwrap_or_else(|| text(pg_sys::get_rel_name(id))),
                attributes,
            }
        }
    }

    pub(super) fn table_in<'a>(&self, layout: &'a Layout) -> Result<&'a Table, SqlError> {
        let Declared { machine, table, .. } = self;
        layout.tables().iter().find(|it| it.name.eq_ignore_ascii_case(table)).ok_or_else(|| {
            let names: Vec<&str> = layout.tables().iter().map(|it| &*it.name).collect();
            SqlError::new(
                PgSqlErrorCode::ERRCODE_FDW_TABLE_NOT_FOUND,
                format!("state machine \"{machine}\" has no table \"{table}\""),
            )
            .detail(format!("Its tables are {names:?}."))
            .hint("Drop the foreign table, or change its option \"table\".")
        })
    }

    /// The position of the field that a column shows.
    pub(super) fn place(&self, of: &Attribute, columns: &[Column]) -> Result<usize, SqlError> {
        const HINT: &str =
            "Correct the column with ALTER FOREIGN TABLE, or import the table again.";
        let (Declared { machine, table, .. }, field) = (self, &of.field);
        let is_in_part = |it: &Column| of.part.as_ref().is_none_or(|part| part == part_of(it));
        let place = columns.iter().position(|it| is_in_part(it) && it.name == *field);
        let Some(place) = place
            .or_else(|| columns.iter().position(|it| is_in_part(it) && it.aliases.contains(field)))
        else {
            let name = |it: &Column| format!("{:?} in the {}", it.name, part_of(it));
            let names = columns.iter().map(name).collect::<Vec<_>>().join(", ");
            let part = of.part.as_deref().unwrap_or("row");
            return Err(SqlError::new(
                PgSqlErrorCode::ERRCODE_FDW_COLUMN_NAME_NOT_FOUND,
                format!(
                    "table \"{table}\" of state machine \"{machine}\" has no field \"{field}\" \
                     in the {part}"
                ),
            )
            .detail(format!("Its fields are {names}."))
            .hint(HINT));
        };
        let (id, name) = sql_type(columns[place].kind);
        let is_integer = |id| [pg_sys::INT8OID, pg_sys::NUMERICOID].contains(&id);
        if !of.has_modifier && (of.type_id == id || is_integer(id) && is_integer(of.type_id)) {
            return Ok(place);
        }
        Err(SqlError::new(
            PgSqlErrorCode::ERRCODE_FDW_INVALID_DATA_TYPE,
            format!("field \"{field}\" of table \"{table}\" needs a column of the type {name}"),
        )
        .hint(HINT))
    }

    /// The first columns of the key, as far as conditions on them can limit the rows. `table` is
    /// the number of the table in the statement.
    pub(super) fn keys(&self, columns: &[Column], table: u32) -> Vec<Key> {
        let key = |(place, part): (usize, &Column)| {
            let shown =
                self.attributes.iter().find(|it| self.place(it, columns).ok() == Some(place))?;
            part.is_searchable.then(|| Key {
                table,
                column: shown.number,
                part: Some(part.clone()),
            })
        };
        columns.iter().enumerate().map_while(key).collect()
    }
}

fn part_of(column: &Column) -> &'static str {
    if column.is_key { "key" } else { "value" }
}

fn sql_type(kind: ColumnType) -> (pg_sys::Oid, &'static str) {
    match kind {
        ColumnType::Boolean => (pg_sys::BOOLOID, "bool"),
        ColumnType::Bigint => (pg_sys::INT8OID, "int8"),
        ColumnType::Numeric => (pg_sys::NUMERICOID, "numeric"),
        ColumnType::Real => (pg_sys::FLOAT4OID, "float4"),
        ColumnType::Double => (pg_sys::FLOAT8OID, "float8"),
        ColumnType::Text => (pg_sys::TEXTOID, "text"),
        ColumnType::Bytea => (pg_sys::BYTEAOID, "bytea"),
        ColumnType::Timestamp => (pg_sys::TIMESTAMPTZOID, "timestamptz"),
        ColumnType::Json => (pg_sys::JSONBOID, "jsonb"),
    }
}

/// Returns a statement for each table. PostgreSQL adds the schema, and applies LIMIT TO and EXCEPT.
#[pg_guard]
pub(super) unsafe extern "C-unwind" fn import(
    statement: *mut pg_sys::ImportForeignSchemaStmt,
    server: pg_sys::Oid,
) -> *mut pg_sys::List {
    // SAFETY: PostgreSQL passes the parsed statement. The texts are copied into its memory.
    unsafe {
        let machine = text((*statement).remote_schema);
        options((*statement).options, []);
        check_access(server, pg_sys::InvalidOid, &machine);
        let layout = Snapshot::default().layout(&machine).unwrap_or_else(|error| error.raise());
        if layout.tables().is_empty() {
            SqlError::new(
                PgSqlErrorCode::ERRCODE_FDW_TABLE_NOT_FOUND,
                format!("state machine \"{machine}\" describes no tables"),
            )
            .hint("List the tables in its module, or read its rows with pgraft_machine_rows.")
            .raise();
        }
        layout.tables().iter().fold(ptr::null_mut(), |list, table| {
            let sql = creation(&text((*statement).server_name), &machine, table);
            let sql = encoding::to_server(&sql);
            pg_sys::lappend(list, pg_sys::pnstrdup(sql.as_ptr().cast(), sql.len()).cast())
        })
    }
}

fn creation(server: &str, machine: &str, table: &Table) -> String {
    let name = |text: &str| format!("\"{}\"", text.replace('"', "\"\""));
    let literal = |text: &str| format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"));
    let column = |it: &Column| {
        let (kind, field, part) = (sql_type(it.kind).1, literal(&it.name), part_of(it));
        format!("{} pg_catalog.{kind} OPTIONS (field {field}, part '{part}')", name(&it.name))
    };
    let columns = table.columns().iter().map(column).collect::<Vec<_>>().join(", ");
    let options = format!("machine {}, table {}", literal(machine), literal(&table.name));
    let (table, server) = (name(&table.name), name(server));
    format!("CREATE FOREIGN TABLE {table} ({columns}) SERVER {server} OPTIONS ({options})")
}

/// Demands the privilege for `pgraft_machine_rows`, which is in the schema of the handler.
unsafe fn check_access(server: pg_sys::Oid, role: pg_sys::Oid, machine: &str) {
    // SAFETY: the server exists. The keys are those of the cache, whose first column is the id.
    let is_allowed = unsafe {
        let wrapper = pg_sys::GetForeignDataWrapper((*pg_sys::GetForeignServer(server)).fdwid);
        let function = pg_sys::GetSysCacheOid(
            pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as i32,
            1,
            c"pgraft_machine_rows".as_ptr().into(),
            pg_sys::buildoidvector([pg_sys::TEXTOID; 2].as_ptr(), 2).into(),
            pg_sys::get_func_namespace((*wrapper).fdwhandler).into(),
            0.into(),
        );
        let role = if role == pg_sys::InvalidOid { pg_sys::GetUserId() } else { role };
        let arguments = [Some(role.into()), Some(function.into()), b"EXECUTE"[..].into_datum()];
        direct_function_call(pg_sys::has_function_privilege_id_id, &arguments)
    };
    if is_allowed != Some(true) {
        denied(format!("permission denied for the tables of state machine \"{machine}\""))
            .hint("Grant EXECUTE on pgraft_machine_rows, or SELECT on a view of the table.")
            .raise();
    }
    pgraft_host::check_listed(machine).unwrap_or_else(|why| denied(why).raise());
}

/// The values of the options with these names. Any other option is an error.
unsafe fn options<const N: usize>(
    list: *mut pg_sys::List,
    names: [&str; N],
) -> [Option<String>; N] {
    let mut values = [const { None }; N];
    // SAFETY: the caller passes a list of options.
    unsafe {
        for option in PgList::<pg_sys::DefElem>::from_pg(list).iter_ptr() {
            let name = text((*option).defname);
            let Some(place) = names.iter().position(|known| *known == name) else {
                SqlError::invalid(format!(
                    "the server pgraft_machines has no option \"{name}\" here"
                ))
                .hint("A table has \"machine\" and \"table\", and a column \"field\" and \"part\".")
                .raise()
            };
            values[place] = Some(text(pg_sys::defGetString(option)));
        }
    }
    values
}
