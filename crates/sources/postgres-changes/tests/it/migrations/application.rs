//! An application's table, with random writes and migrations that PostgreSQL always accepts.

use postrider_source_postgres_changes::TableConfig;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::support::texts;

/// Begins every value of the private and of the hashed columns.
pub(super) const SECRET: &str = "SECRET";

/// The table `items`. Its columns `id`, `code` and `n` keep their names; all others may change.
pub(super) struct Application {
    is_partitioned: bool,
    is_full: bool,
    key: &'static str,
    key_name: String,
    partitions: Vec<String>,
    plain: Vec<String>,
    /// The private columns. The entry hides a new one only once it is corrected.
    pub(super) hidden: Vec<String>,
    pub(super) hashed: Option<String>,
    /// The column of the filter.
    filtered: String,
    names: u32,
}

impl Application {
    /// Returns a new table, and the statements that create it.
    pub(super) fn new(rng: &mut StdRng) -> (Self, String) {
        let is_full = rng.random_bool(0.5);
        let mut new = Self {
            is_partitioned: rng.random_bool(0.4),
            is_full,
            key: "id",
            key_name: String::new(),
            partitions: Vec::new(),
            plain: texts(&["region", "title", "big"]),
            hidden: texts(&["password"]),
            hashed: Some("mail".into()),
            filtered: "id".into(),
            names: 0,
        };
        if is_full {
            new.filtered = new.plain.remove(0);
        }
        let columns = format!(
            "id int NOT NULL DEFAULT nextval('ids'), code int NOT NULL DEFAULT nextval('ids'),
            n int NOT NULL DEFAULT 0, region int DEFAULT nextval('ids') % 7,
            title varchar(20) DEFAULT 'a title', big text DEFAULT repeat('x', 2500),
            password text DEFAULT '{SECRET} ' || nextval('ids'),
            mail text DEFAULT '{SECRET} ' || nextval('ids')"
        );
        let sql = format!(
            "CREATE SEQUENCE ids; {}; ALTER TABLE items ALTER big SET STORAGE EXTERNAL;
            INSERT INTO items (n) SELECT generate_series(1, 12)",
            new.create("items", &columns)
        );
        (new, sql)
    }

    fn choose_name(&mut self, stem: &str) -> String {
        self.names += 1;
        format!("{stem}_{}", self.names)
    }

    fn set_identity(&self, table: &str) -> String {
        let identity = if self.is_full { "FULL" } else { "DEFAULT" };
        format!("ALTER TABLE {table} REPLICA IDENTITY {identity}")
    }

    fn add_key(&mut self) -> String {
        self.key_name = self.choose_name("key");
        format!("CONSTRAINT {} PRIMARY KEY ({})", self.key_name, self.key)
    }

    fn create(&mut self, table: &str, columns: &str) -> String {
        let mut sql = format!("CREATE TABLE {table} ({columns}, {})", self.add_key());
        if self.is_partitioned {
            let part = self.choose_name("part");
            sql += &format!(
                " PARTITION BY RANGE (id);
                CREATE TABLE {part} PARTITION OF {table} FOR VALUES FROM (0) TO (MAXVALUE); {}",
                self.set_identity(&part)
            );
        }
        format!("{sql}; {}", self.set_identity(table))
    }

    pub(super) fn filter(&self) -> String {
        format!("{} % 3 <> 0", self.filtered)
    }

    /// Returns the entry that an operator would write for the table as it is now.
    pub(super) fn to_entry(&self) -> TableConfig {
        TableConfig::new("public.items")
            .filter(self.filter())
            .hide(self.hidden.clone())
            .hash(Vec::from_iter(self.hashed.clone()))
    }

    /// Returns a write that names only the columns that never change.
    pub(super) fn choose_plain_write(rng: &mut StdRng) -> String {
        let rows = format!("WHERE id > 0 AND code % 11 = {}", rng.random_range(0..11));
        match rng.random_range(0..8) {
            0..3 => "INSERT INTO items DEFAULT VALUES".into(),
            3..6 => format!("UPDATE items SET n = n + 1 {rows}"),
            6 => format!("UPDATE items SET id = DEFAULT {rows}"),
            _ => format!("DELETE FROM items {rows}"),
        }
    }

    pub(super) fn choose_write(&self, rng: &mut StdRng) -> String {
        let columns = self.plain.iter().chain(&self.hidden).chain(&self.hashed);
        let columns = Vec::from_iter(columns.chain(self.is_full.then_some(&self.filtered)));
        let column = columns.choose(rng).copied().filter(|name| *name != "id");
        let value = if rng.random_bool(0.8) { "DEFAULT" } else { "NULL" };
        // One row at a time, so that two writers can't deadlock.
        let row = format!("SELECT min(id) FROM items WHERE code % 5 = {}", rng.random_range(0..5));
        match column {
            Some(column) if rng.random_bool(0.7) => {
                format!("UPDATE items SET {column} = {value} WHERE id = ({row})")
            }
            _ => "INSERT INTO items DEFAULT VALUES".into(),
        }
    }

    /// Returns the next migration. It runs in one transaction.
    pub(super) fn choose_migration(&mut self, rng: &mut StdRng) -> String {
        match rng.random_range(0..26) {
            0..3 => {
                let name = self.choose_name("added");
                let kind =
                    ["int", "int DEFAULT 7", "text DEFAULT 'new'", "int DEFAULT nextval('ids')"];
                self.plain.push(name.clone());
                format!("ALTER TABLE items ADD {name} {}", kind.choose(rng).unwrap())
            }
            3..6 => self.drop_column(rng),
            6..10 => self.rename_column(rng),
            10..13 => self.retype_column(rng),
            13..15 => self.change_key(rng),
            15..18 if self.is_partitioned => self.change_partitions(rng),
            15 | 16 => "VACUUM FULL items".into(),
            17 => "TRUNCATE items; INSERT INTO items (n) SELECT generate_series(1, 5)".into(),
            20..23 => self.add_private_column(rng),
            23 => self.give_private_column_a_public_name(),
            24 => {
                let copy = self.choose_name("backup");
                format!(
                    "CREATE TABLE {copy} AS TABLE items; ALTER TABLE {copy} REPLICA IDENTITY FULL"
                )
            }
            _ => self.recreate(rng),
        }
    }

    fn add_private_column(&mut self, rng: &mut StdRng) -> String {
        let name = self.choose_name("private");
        self.hidden.push(name.clone());
        let default = format!("DEFAULT '{SECRET} ' || nextval('ids')");
        if rng.random_bool(0.5) {
            return format!("ALTER TABLE items ADD {name} text {default}");
        }
        format!(
            "ALTER TABLE items ADD {name} text, ALTER {name} SET {default};
            UPDATE items SET {name} = DEFAULT"
        )
    }

    fn give_private_column_a_public_name(&mut self) -> String {
        let new = self.choose_name("renamed");
        let Some((plain, hidden)) = self.plain.last_mut().zip(self.hidden.last_mut()) else {
            return "ANALYZE items".into();
        };
        let public = std::mem::replace(plain, new.clone());
        let private = std::mem::replace(hidden, public.clone());
        format!(
            "ALTER TABLE items RENAME {public} TO {new};
            ALTER TABLE items RENAME {private} TO {public}"
        )
    }

    fn drop_column(&mut self, rng: &mut StdRng) -> String {
        let name = match rng.random_range(0..10) {
            0 => self.hidden.pop(),
            1 => self.hashed.take(),
            2 if self.filtered != "id" => Some(std::mem::replace(&mut self.filtered, "id".into())),
            _ if self.plain.is_empty() => None,
            _ => Some(self.plain.remove(rng.random_range(0..self.plain.len()))),
        };
        match name {
            None => "ANALYZE items".into(),
            Some(name) if rng.random_bool(0.5) => format!("ALTER TABLE items DROP {name}"),
            Some(name) => format!(
                "CREATE VIEW shown AS SELECT {name} FROM items;
                ALTER TABLE items DROP {name} CASCADE"
            ),
        }
    }

    fn rename_column(&mut self, rng: &mut StdRng) -> String {
        let new = self.choose_name("renamed");
        let filtered = Some(&mut self.filtered).filter(|name| *name != "id");
        let columns = self.plain.iter_mut().chain(&mut self.hidden).chain(&mut self.hashed);
        let mut columns = Vec::from_iter(columns.chain(filtered));
        if columns.is_empty() {
            return "ANALYZE items".into();
        }
        let index = rng.random_range(0..columns.len());
        let old = std::mem::replace(columns[index], new.clone());
        format!("ALTER TABLE items RENAME {old} TO {new}")
    }

    fn retype_column(&self, rng: &mut StdRng) -> String {
        let number = ["int", "bigint"].choose(rng).unwrap();
        let text = ["text", "varchar(4000)"].choose(rng).unwrap();
        let texts = Vec::from_iter(self.plain.iter().chain(&self.hidden).chain(&self.hashed));
        let can_retype_filtered = !(self.is_partitioned && self.filtered == "id");
        let change = match (rng.random_range(0..5), texts.choose(rng)) {
            (0, _) => format!("code TYPE {number}"),
            (1, _) if can_retype_filtered => format!("{} TYPE {number}", self.filtered),
            (2 | 3, Some(column)) => format!("{column} TYPE {text}"),
            _ => format!("n TYPE {number} USING n + 100"),
        };
        format!("ALTER TABLE items ALTER {change}")
    }

    fn change_key(&mut self, rng: &mut StdRng) -> String {
        // A partition's key and a filter's replica identity must keep `id`.
        let choices = if self.is_full && !self.is_partitioned { 3 } else { 2 };
        self.key = ["id", "id, code", "code"][rng.random_range(0..choices)];
        let old = self.key_name.clone();
        format!("ALTER TABLE items DROP CONSTRAINT {old}, ADD {}", self.add_key())
    }

    fn change_partitions(&mut self, rng: &mut StdRng) -> String {
        if let Some(part) = self.partitions.pop_if(|_| rng.random_bool(0.4)) {
            let end = ["", &format!("; DROP TABLE {part}")].choose(rng).unwrap().to_string();
            return format!("ALTER TABLE items DETACH PARTITION {part}{end}");
        }
        let part = self.choose_name("part");
        let low = -100 * i64::from(self.names);
        self.partitions.push(part.clone());
        format!(
            "CREATE TABLE {part} (LIKE items INCLUDING DEFAULTS); {};
            INSERT INTO {part} (id) SELECT generate_series({low}, {low} + 4);
            ALTER TABLE items ATTACH PARTITION {part} FOR VALUES FROM ({low}) TO ({low} + 100)",
            self.set_identity(&part)
        )
    }

    fn recreate(&mut self, rng: &mut StdRng) -> String {
        self.partitions.clear();
        let kept = if rng.random_bool(0.5) { "true" } else { "code % 2 = 0" };
        let swap = format!("ALTER TABLE items RENAME TO {}", self.choose_name("old"));
        let removal = if rng.random_bool(0.5) { &swap } else { "DROP TABLE items" };
        format!(
            "LOCK TABLE items; {}; INSERT INTO fresh SELECT * FROM items WHERE id > 0 AND {kept};
            {removal}; ALTER TABLE fresh RENAME TO items",
            self.create("fresh", "LIKE items INCLUDING DEFAULTS INCLUDING STORAGE")
        )
    }
}
