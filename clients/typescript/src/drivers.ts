// Recognises each driver's transaction by its shape, so that the package imports none of them.

export type Dialect = "postgres" | "mysql" | "sqlserver" | "sqlite";
export type Parameter = string | Uint8Array;
// biome-ignore lint/suspicious/noExplicitAny: findDriver has recognised the driver.
export type Recognised = any;

/** Adapts any other driver. Placeholders are `$1` (PostgreSQL), `@P1` (SQL Server) or `?`. */
export interface CustomTransaction {
  dialect: Dialect;
  /** Runs a statement in the open transaction, and returns its rows as objects. */
  queryRows(sql: string, parameters: Parameter[]): PromiseLike<readonly unknown[]>;
}
interface Pg {
  query(sql: string, values: Parameter[]): Promise<unknown>;
  getTransactionStatus?(): string | null;
}
interface PostgresJs {
  unsafe(sql: string, values: Parameter[], options: { prepare: boolean }): PromiseLike<unknown>;
}
interface Drizzle {
  execute(query: string | { getSQL(): unknown }): PromiseLike<unknown>;
  selectDistinct: unknown;
}
/** A connection of mysql2 or mariadb. */
interface Mysql {
  execute(sql: string, values: Parameter[]): unknown;
  escapeId: unknown;
  promise?(): Mysql;
}
interface Prisma {
  $queryRawUnsafe(sql: string, ...values: Parameter[]): PromiseLike<unknown>;
}
interface Knex {
  raw(sql: string, values: Parameter[]): unknown;
  client: { dialect: string };
  isTransaction?: boolean;
  isCompleted?(): boolean;
}
interface Mssql {
  request(): {
    input(name: string, value: Parameter): unknown;
    query(sql: string): Promise<{ recordset: unknown }>;
  };
}
interface Kysely {
  isTransaction: boolean;
  selectNoFrom(select: never): { compile(): { sql: string } };
  withoutPlugins(): { executeQuery(query: never): Promise<{ rows: unknown[] }> };
}
/** An entity manager, or a data source or query runner with one. */
interface TypeOrm {
  query(sql: string, values: Parameter[]): Promise<unknown>;
  connection: { options: { type: string }; driver: object };
  queryRunner?: { isTransactionActive: boolean } | undefined;
}
/** Also bun:sqlite. */
interface BetterSqlite {
  inTransaction: boolean;
  prepare(sql: string): Record<"all" | "run", (values: never) => unknown>;
}

/** The open transaction of a driver or ORM. */
export type Transaction =
  | Pg
  | PostgresJs
  | Drizzle
  | Prisma
  | Knex
  | Kysely
  | Mysql
  | Mssql
  | BetterSqlite
  | CustomTransaction;

/** A promise, except with better-sqlite3: its transaction would commit before a rejection. */
export type Result<Tx, T> = Tx extends BetterSqlite ? T : Promise<T>;

export interface Driver {
  /** `connection` stands for pg, mysql2 and SQLite's drivers, where `BEGIN` starts a transaction. */
  name: "custom" | "prisma" | "postgres.js" | "kysely" | "mssql" | "orm" | "connection";
  dialect: Dialect;
  /** False if the driver shows that no transaction is open. */
  isOpen: boolean;
  /** Whether only the database knows that the transaction has not ended. */
  isUnsure: boolean;
  /** The first three placeholders, if they are not the usual ones of the dialect. */
  marks?: string | undefined;
  /** Returns rows or `{ rows }`, or a promise of either. */
  run(sql: string, values: Parameter[]): unknown;
}

function parseDialect(name: string): Dialect {
  if (name.startsWith("postgres")) return "postgres";
  if (name.startsWith("sqlite") || name === "better-sqlite3") return "sqlite";
  if (name.startsWith("mysql") || name === "mariadb") return "mysql";
  if (name === "mssql" || name === "sqlserver") return "sqlserver";
  throw new TypeError(
    `Postrider has no outbox for ${name}; use PostgreSQL, MySQL, SQL Server or SQLite`,
  );
}

/** Reads the member, because `in` does not see through every ORM's proxy. */
function has<K extends string>(
  tx: Transaction,
  name: K,
): tx is Extract<Transaction, Record<K, unknown>> {
  return typeof Reflect.get(Object(tx), name) === "function";
}

export function isSynchronous(tx: Transaction): tx is BetterSqlite {
  return has(tx, "prepare") && typeof tx.inTransaction === "boolean";
}

function describe(
  name: Driver["name"],
  dialect: string,
  isOpen: boolean,
  run: Driver["run"],
): Driver {
  return { name, dialect: parseDialect(dialect), isOpen, isUnsure: true, run };
}

function describeKysely(tx: Kysely): Driver {
  // Kysely does not name its database, but it shows in a compiled query.
  const select = (builder: { val(value: 1): { as(name: string): unknown } }) =>
    builder.val(1).as("a");
  const sample = tx.selectNoFrom(select as never).compile().sql;
  const signs = { $1: "postgres", "@1": "sqlserver", "`": "mysql" };
  const dialect = Object.entries(signs).find(([sign]) => sample.includes(sign))?.[1] ?? "sqlite";
  const run: Driver["run"] = async (sql, parameters) => {
    const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
    // A plugin may parse a result that looks like JSON.
    return (await tx.withoutPlugins().executeQuery({ sql, parameters, query } as never)).rows;
  };
  const marks = dialect === "sqlserver" ? "@1 @2 @3" : undefined;
  return { ...describe("kysely", dialect, tx.isTransaction, run), marks };
}

function describeTypeOrm(manager: TypeOrm): Driver {
  const { options, driver } = manager.connection;
  // That driver returns no rows for a write.
  if (options.type === "sqlite") throw new TypeError("with TypeORM, use the type better-sqlite3");
  const hasEnded = Reflect.get(driver, "databaseConnection")?.inTransaction === false;
  const isOpen = manager.queryRunner?.isTransactionActive === true && !hasEnded;
  return {
    ...describe("orm", options.type, isOpen, (sql, values) => manager.query(sql, values)),
    isUnsure: options.type !== "better-sqlite3",
    marks: options.type === "mssql" ? "@0 @1 @2" : undefined,
  };
}

function describePg(tx: Pg): Driver {
  // While a statement is under way or queued, the status may be out of date.
  const status = Reflect.get(tx, "readyForQuery") ? tx.getTransactionStatus?.() : undefined;
  const isOpen = !("totalCount" in tx) && status !== "I";
  const run: Driver["run"] = (sql, values) => tx.query(sql, values);
  return { ...describe("connection", "postgres", isOpen, run), isUnsure: !status };
}

export function findDriver(tx: Transaction): Driver {
  const can = (name: string): boolean => has(tx, name);
  if (has(tx, "queryRows")) {
    const driver = describe("custom", tx.dialect, true, tx.queryRows.bind(tx));
    return { ...driver, isUnsure: driver.dialect === "postgres" };
  }
  if (has(tx, "$queryRawUnsafe")) {
    const provider = Reflect.get(tx, "_activeProvider") ?? "postgres";
    const run: Driver["run"] = (sql, values) => tx.$queryRawUnsafe(sql, ...values);
    return { ...describe("prisma", provider, !can("$connect"), run), isUnsure: false };
  }
  if (has(tx, "selectNoFrom")) return describeKysely(tx);
  const manager = Object(tx).manager ?? tx;
  if (/EntityManager/.test(Object(manager)["@instanceof"]?.description))
    return describeTypeOrm(manager);
  if (has(tx, "selectDistinct") && can("execute")) {
    return describe(
      "orm",
      can("selectDistinctOn") ? "postgres" : "mysql",
      can("rollback"),
      (sql, params) => tx.execute({ getSQL: () => ({ toQuery: () => ({ sql, params }) }) }),
    );
  }
  if (has(tx, "unsafe")) {
    // A reserved connection may be in a transaction. A client's `prepare: false` overrides ours.
    const run: Driver["run"] = (sql, values) => tx.unsafe(sql, values, { prepare: true });
    return describe("postgres.js", "postgres", can("savepoint") || can("release"), run);
  }
  // Before Knex, because a connection of mysql2 may have `raw` too.
  if (has(tx, "escapeId") && can("execute")) {
    const connection = tx.promise?.() ?? tx;
    // Not `query`, whose escaping is wrong under NO_BACKSLASH_ESCAPES.
    const run: Driver["run"] = (sql, values) => connection.execute(sql, values);
    return describe("connection", "mysql", !can("getConnection"), run);
  }
  if (has(tx, "raw")) {
    const isOpen = !!tx.isTransaction && !tx.isCompleted?.();
    const driver = describe("orm", tx.client.dialect, isOpen, tx.raw.bind(tx));
    return { ...driver, marks: "? ? ?", isUnsure: driver.dialect === "sqlite" };
  }
  if (has(tx, "request")) {
    return describe("mssql", "sqlserver", can("commit"), async (sql, values) => {
      const request = tx.request();
      for (const [at, value] of values.entries()) request.input(`P${at + 1}`, value);
      return (await request.query(sql)).recordset;
    });
  }
  if (isSynchronous(tx)) {
    const run: Driver["run"] = (sql, values) =>
      tx.prepare(sql)[/^SELECT|RETURNING/.test(sql) ? "all" : "run"](values as never);
    return { ...describe("connection", "sqlite", tx.inTransaction, run), isUnsure: false };
  }
  // Any other client with pg's `query` is safe, because the database is asked.
  if (has(tx, "query") && !can("escapeId") && !can("getDialect")) return describePg(tx);
  throw new TypeError("the first argument is no known transaction; pass a CustomTransaction");
}
