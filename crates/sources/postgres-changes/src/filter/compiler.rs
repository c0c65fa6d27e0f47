//! Has the server check a filter's condition, and builds the query that evaluates it.
//!
//! The relay parses no SQL. The condition runs unchanged, on a subquery that stands in for the
//! table and has its columns' names and types. For the checks, the server explains a query on that
//! stand-in, where each value is called `postrider_row.c0`, `postrider_row.c1`, and so on. The plan
//! thus shows which columns the condition uses.
//!
//! Invariant: no statement names the table, so none takes a lock on it.

use postrider_core::Result;
use postrider_postgres_replication::pgoutput::Relation;
use postrider_postgres_session::{Connections, Param, ReadCell, only_row, quote_identifier};
use tokio_postgres::error::{DbError, ErrorPosition, SqlState};
use tokio_postgres::types::Type;

use super::Predicate;
use super::columns::may_name;
use super::statement::{describe_refusal, run};
use crate::catalog::ColumnInfo;

/// The server turns these literals into the current time when it parses the condition.
const MOVING_TIMES: [&str; 4] = ["'now'", "'today'", "'tomorrow'", "'yesterday'"];

/// For each type `$2` with modifier `$3` of column `$4` in table `$1`, reads the base type, the
/// collation, and whether an implicit cast can give it a built-in type's operators. A dropped
/// column keeps its collation.
const TYPES: &str = "SELECT format_type(b.id, b.modifier),
        coalesce((SELECT ' COLLATE ' || a.attcollation::regcollation::text FROM pg_attribute AS a
            JOIN pg_collation AS k ON k.oid = a.attcollation AND k.collname <> 'default'
            WHERE a.attrelid = $1 AND a.attnum = g.number AND y.typcollation <> 0), ''),
        coalesce(y.typnamespace <> 'pg_catalog'::regnamespace AND EXISTS (
            SELECT FROM pg_cast WHERE castsource = y.oid AND castcontext = 'i'), false),
        current_setting('TimeZone') IN ('UTC', 'Etc/UTC', 'GMT'),
        current_setting('IntervalStyle') <> 'sql_standard'
    FROM unnest($2::oid[], $3::integer[], $4::smallint[])
        WITH ORDINALITY AS g (id, modifier, number, n)
    CROSS JOIN LATERAL (WITH RECURSIVE up (id, modifier, depth) AS (SELECT g.id, g.modifier, 0
            UNION ALL SELECT d.typbasetype, d.typtypmod, up.depth + 1
            FROM up JOIN pg_type AS d ON d.oid = up.id AND d.typtype = 'd')
        SELECT * FROM up ORDER BY depth DESC LIMIT 1) AS b
    LEFT JOIN pg_type AS y ON y.oid = b.id ORDER BY g.n";

/// A value that is passed to the stand-in for the table.
struct Slot<'a> {
    /// The number in the value's name, as in `postrider_row.c0`.
    number: usize,
    input: &'a Input,
    kind: &'a TypeSql,
}

/// A column that a condition may use, under the name that the SQL has for it.
pub(super) struct Input {
    name: String,
    number: i16,
    /// The column's index in a row.
    index: usize,
    type_id: u32,
    modifier: i32,
}

impl Input {
    pub(super) fn new(name: &str, number: i16, relation: &Relation, index: usize) -> Self {
        let column = &relation.columns[index];
        let name = name.to_owned();
        Self { name, number, index, type_id: column.type_id, modifier: column.modifier }
    }
}

/// A column's type, as SQL writes it.
struct TypeSql {
    name: String,
    /// A `COLLATE` clause with a leading space, or nothing.
    collation: String,
    /// Whether the server may cast the value by itself, to use a built-in type's operators.
    has_other_operators: bool,
}

/// Compiles a condition, given the columns that it may name.
pub(super) struct PredicateBuilder<'a> {
    condition: String,
    relation: &'a Relation,
    /// The schema and the table by which the condition may qualify a column.
    alias: (&'a str, &'a str),
    /// The columns of a row that the condition may name.
    pub(super) inputs: Vec<Input>,
    /// Generated columns that a row lacks, with their expressions.
    pub(super) generated: Vec<(Input, String)>,
    /// The columns that the expressions in `generated` use.
    pub(super) generated_inputs: Vec<Input>,
    /// The types of `inputs`, `generated_inputs` and `generated`, in this order.
    types: Vec<TypeSql>,
    is_utc: bool,
    has_usual_intervals: bool,
}

impl<'a> PredicateBuilder<'a> {
    pub(super) fn new(condition: &str, relation: &'a Relation, alias: (&'a str, &'a str)) -> Self {
        Self {
            condition: condition.to_owned(),
            relation,
            alias,
            inputs: Vec::new(),
            generated: Vec::new(),
            generated_inputs: Vec::new(),
            types: Vec::new(),
            is_utc: true,
            has_usual_intervals: true,
        }
    }

    pub(super) fn add_generated(&mut self, name: &str, column: &ColumnInfo, expression: String) {
        let ColumnInfo { number, type_id, modifier, .. } = *column;
        let input = Input { name: name.to_owned(), number, index: 0, type_id, modifier };
        self.generated.push((input, expression));
    }

    /// Has the server check the condition. The inner error says why the condition is refused.
    pub(super) async fn compile(
        mut self,
        connections: &Connections,
    ) -> Result<Result<Predicate, String>> {
        self.load_types(connections).await?;
        let explain = self.format_explain();
        // Only a single whole expression parses both between CASE WHEN and THEN, as in the first
        // check, and between parentheses, as in the second.
        let planned = match self.read_planned(connections, &explain).await? {
            Ok(planned) => planned,
            Err(error) => return describe_refusal(&error).map(Err),
        };
        let is_immutable = match self.check_immutable(connections, &explain).await? {
            Ok(is_immutable) => is_immutable,
            Err(error) => return describe_refusal(&error).map(Err),
        };
        if !is_immutable || self.has_moving_time(&planned) {
            return Ok(Err("it is not immutable, so use only the row's columns, constants and \
                           immutable functions, without subqueries or the present time"
                .to_owned()));
        }
        Ok(self.finish(&planned))
    }

    async fn load_types(&mut self, connections: &Connections) -> Result<()> {
        let generated = self.generated.iter().map(|(input, _)| input);
        let all = Vec::from_iter(self.inputs.iter().chain(&self.generated_inputs).chain(generated));
        let ids = Vec::from_iter(all.iter().map(|input| input.type_id));
        let modifiers = Vec::from_iter(all.iter().map(|input| input.modifier));
        let numbers = Vec::from_iter(all.iter().map(|input| input.number));
        let params: [Param<'_>; 4] = [
            (&self.relation.id, Type::OID),
            (&ids, Type::OID_ARRAY),
            (&modifiers, Type::INT4_ARRAY),
            (&numbers, Type::INT2_ARRAY),
        ];
        for row in connections.query("name types", TYPES, &params).await? {
            self.types.push(TypeSql {
                name: row.cell(0)?,
                collation: row.cell(1)?,
                has_other_operators: row.cell(2)?,
            });
            self.is_utc = row.cell(3)?;
            self.has_usual_intervals = row.cell(4)?;
        }
        Ok(())
    }

    /// Returns the planner's form of the condition.
    async fn read_planned(
        &mut self,
        connections: &Connections,
        explain: &str,
    ) -> Result<Result<String, DbError>> {
        let start = format!("{explain}CASE WHEN ");
        loop {
            let sql = format!("{start}{}\n THEN true ELSE false END", self.condition);
            match run(connections, sql, Vec::new()).await? {
                Ok(rows) => {
                    let plan: &str = only_row(&rows)?.cell(0)?;
                    return Ok(Ok(plan.lines().filter(|line| line.contains("Filter: ")).collect()));
                }
                // Each repair shortens the condition, so the loop ends.
                Err(error) if self.remove_schema(&error, start.chars().count()).is_some() => {}
                Err(error) => return Ok(Err(error)),
            }
        }
    }

    /// Removes the schema from the `schema.table.column` that an error points at, because the
    /// subquery that stands in for the table has no schema. `skipped` characters of the statement
    /// precede the condition.
    fn remove_schema(&mut self, error: &DbError, skipped: usize) -> Option<()> {
        let ErrorPosition::Original(position) = error.position()? else { return None };
        let (at, _) =
            self.condition.char_indices().nth((*position as usize).checked_sub(skipped + 1)?)?;
        let (first, _) = self.condition[at..].split_once('.')?;
        let schema = self.alias.0;
        let is_schema =
            first.trim() == quote_identifier(schema) || first.trim().to_ascii_lowercase() == schema;
        let end = at + first.len();
        (is_schema && *error.code() == SqlState::UNDEFINED_TABLE)
            .then(|| self.condition.replace_range(at..=end, ""))
    }

    /// Returns whether the condition is immutable and has no subquery. Only then does the planner
    /// see that it can't be both NULL and not NULL.
    async fn check_immutable(
        &self,
        connections: &Connections,
        explain: &str,
    ) -> Result<Result<bool, DbError>> {
        let sql = format!("{explain}({0}\n) IS NULL AND ({0}\n) IS NOT NULL", self.condition);
        Ok(match run(connections, sql, Vec::new()).await? {
            Ok(rows) => {
                Ok(only_row(&rows)?.cell::<&str>(0)?.contains("One-Time Filter: \"false\""))
            }
            Err(error) => Err(error),
        })
    }

    /// Returns whether the server has replaced a literal such as `'now'` by a time. If the plan
    /// still has the word, it is only a text.
    fn has_moving_time(&self, planned: &str) -> bool {
        let written = self.condition.to_lowercase();
        let planned = planned.to_lowercase();
        MOVING_TIMES
            .iter()
            .any(|word| written.contains(word) && !planned.contains(word.trim_matches('\'')))
    }

    /// Builds the predicate, which takes only the values that the `planned` condition uses.
    fn finish(&self, planned: &str) -> Result<Predicate, String> {
        if planned.contains("postrider_row.n") {
            return Err("it uses the row as a whole, so name single columns instead".to_owned());
        }
        let numbers = list_slot_numbers(planned);
        let used = Vec::from_iter(self.list_slots().filter(|slot| numbers.contains(&slot.number)));
        if let Some(slot) = used.iter().find(|slot| self.is_cast_by_server(slot, planned)) {
            return Err(format!(
                "column {:?} has type {}, whose operators are not on the search path, so cast it, \
                 or name the operator as in OPERATOR(public.=)",
                slot.input.name, slot.kind.name
            ));
        }
        Ok(Predicate {
            sql: self.format_query(&used),
            indexes: used.iter().map(|slot| slot.input.index).collect(),
            portable: self.is_portable(planned).then(|| self.condition.clone()),
        })
    }

    /// Returns whether the plan casts the value although the condition does not. It would then be
    /// compared as another type, for example a `citext` as a `text`.
    fn is_cast_by_server(&self, slot: &Slot<'_>, planned: &str) -> bool {
        let simplify = |sql: &str| sql.to_lowercase().replace(['"', ' ', ')'], "");
        let written = simplify(&self.condition);
        let is_cast_in_condition = written.contains(&format!("{}::", simplify(&slot.input.name)))
            || written.contains("cast(");
        slot.kind.has_other_operators
            && planned.contains(&format!("(postrider_row.c{})::", slot.number))
            && !is_cast_in_condition
    }

    /// Returns whether the condition means the same in a snapshot's query of the table itself. That
    /// query has its own time zone and style of intervals, and the table's and columns' real names.
    fn is_portable(&self, planned: &str) -> bool {
        let (_, table) = self.alias;
        let has_same_times =
            self.has_usual_intervals && (self.is_utc || !planned.contains("with time zone"));
        let has_real_table = table == self.relation.name || !may_name(&self.condition, table);
        let has_real_columns =
            self.inputs.iter().all(|input| input.name == self.relation.columns[input.index].name);
        has_same_times && has_real_table && has_real_columns
    }

    fn list_slots(&self) -> impl Iterator<Item = Slot<'_>> {
        let inputs = self.inputs.iter().chain(&self.generated_inputs).zip(&self.types);
        inputs.enumerate().map(|(number, (input, kind))| Slot { number, input, kind })
    }

    /// Returns the start of a statement that shows how the server understands a condition.
    fn format_explain(&self) -> String {
        let mut columns = vec!["n bigint".to_owned()];
        for Slot { number, kind, .. } in self.list_slots() {
            columns.push(format!("c{number} {}{}", kind.name, kind.collation));
        }
        let from = format!("json_to_record('{{}}') AS postrider_row ({})", columns.join(", "));
        let table = self.format_stand_in(&from, |slot| format!("postrider_row.c{}", slot.number));
        format!("EXPLAIN (VERBOSE, COSTS OFF, FORMAT YAML) SELECT FROM {table} WHERE ")
    }

    /// Returns `Predicate::sql`, which has a parameter for each of the `used` values.
    fn format_query(&self, used: &[Slot<'_>]) -> String {
        // The first array gives the number of rows, also where the condition uses no column.
        let arrays: Vec<_> = (1..=used.len() + 1).map(|n| format!("unnest(${n})")).collect();
        let names: Vec<_> = used.iter().map(|slot| format!("c{}, ", slot.number)).collect();
        let from = format!(
            "ROWS FROM ({}) WITH ORDINALITY AS postrider_row (nothing, {}n)",
            arrays.join(", "),
            names.concat()
        );
        let table = self.format_stand_in(&from, |Slot { number, kind, .. }| {
            let is_used = used.iter().any(|slot| slot.number == *number);
            let text = if is_used { format!("postrider_row.c{number}") } else { "NULL".into() };
            format!("{text}::{}{}", kind.name, kind.collation)
        });
        // CASE keeps the planner from reordering the parts of the condition.
        format!(
            "SELECT ARRAY(SELECT postrider_n FROM {table} \
             WHERE CASE WHEN {}\n THEN true ELSE false END)",
            self.condition
        )
    }

    /// Returns the subquery that stands in for the table. `value` gives the SQL of each value that
    /// `from` yields.
    ///
    /// It has two levels, because a name can mean two columns after a rename. The inner level has
    /// the names that generated columns use, and the outer level those that the condition uses.
    fn format_stand_in(&self, from: &str, value: impl Fn(&Slot<'_>) -> String) -> String {
        let mut inner = vec!["postrider_row.n AS postrider_n".to_owned()];
        let mut outer = vec!["postrider_n".to_owned()];
        for slot in self.list_slots() {
            let name = quote_identifier(&slot.input.name);
            if slot.number < self.inputs.len() {
                inner.push(format!("{} AS postrider_{}", value(&slot), slot.number));
                outer.push(format!("postrider_{} AS {name}", slot.number));
            } else {
                inner.push(format!("{} AS {name}", value(&slot)));
            }
        }
        let types = self.types.iter().skip(self.inputs.len() + self.generated_inputs.len());
        for ((input, sql), TypeSql { name, collation, .. }) in self.generated.iter().zip(types) {
            outer.push(format!("({sql})::{name}{collation} AS {}", quote_identifier(&input.name)));
        }
        format!(
            "(SELECT {} FROM (SELECT {} FROM {from}) AS postrider_values) AS {}",
            outer.join(", "),
            inner.join(", "),
            quote_identifier(self.alias.1)
        )
    }
}

/// Returns the number of each `postrider_row.c…` in the planner's form of a condition.
fn list_slot_numbers(planned: &str) -> Vec<usize> {
    let marked = planned.split("postrider_row.c").skip(1);
    let numbers = marked.filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
    numbers.filter_map(|digits| digits.parse().ok()).collect()
}
