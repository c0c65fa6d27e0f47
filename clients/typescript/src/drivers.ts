// Recognises each driver's transaction by its shape, so that the package imports none of them.

export type Dialect = "postgres" | "mysql" | "sqlserver" | "sqlite";
export type Parameter = string | Uint8Array;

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
}
interface Mssql {
  request(): {
    input(name: string, value: Parameter): unknown;
    query(sql: string): Promise<{ recordset: unknown }>;
  };
}
interface BetterSqlite {
  inTransaction: boolean;
  prepare(sql: string): { reader: boolean } & Record<"all" | "run", (values: object) => unknown>;
}

/** The open transaction of a driver or ORM. */
export type Transaction =
  Pg | PostgresJs | Drizzle | Prisma | Knex | Mysql | Mssql | BetterSqlite | CustomTransaction;

/** A promise, except with better-sqlite3: its transaction would commit before a rejection. */
export type Result<Tx, T> = Tx extends BetterSqlite ? T : Promise<T>;

export interface Driver {
  dialect: Dialect;
  /** False if the driver shows that no transaction is open. */
  isOpen: boolean;
  /** Whether it takes `?` on every database. */
  isPositional?: boolean;
  /** Returns rows or `{ rows }`, or a promise of either. */
  run(sql: string, values: Parameter[]): unknown;
}

function parseDialect(name: string): Dialect {
  if (name.startsWith("postgres")) return "postgres";
  if (name.startsWith("sqlite")) return "sqlite";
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

export function findDriver(tx: Transaction): Driver {
  const can = (name: string): boolean => has(tx, name);
  const driver = (dialect: string, isOpen: boolean, run: Driver["run"]): Driver => ({
    dialect: parseDialect(dialect),
    isOpen,
    run,
  });
  if (has(tx, "queryRows")) return driver(tx.dialect, true, tx.queryRows.bind(tx));
  if (has(tx, "$queryRawUnsafe")) {
    const provider = Reflect.get(tx, "_activeProvider") ?? "postgres";
    return driver(provider, !can("$connect"), (sql, values) => tx.$queryRawUnsafe(sql, ...values));
  }
  if (has(tx, "selectDistinct") && can("execute")) {
    return driver(can("selectDistinctOn") ? "postgres" : "mysql", can("rollback"), (sql, params) =>
      tx.execute({ getSQL: () => ({ toQuery: () => ({ sql, params }) }) }),
    );
  }
  if (has(tx, "unsafe")) {
    // A reserved connection may be in a transaction. A client's `prepare: false` overrides ours.
    const isOpen = can("savepoint") || can("release");
    return driver("postgres", isOpen, (sql, values) => tx.unsafe(sql, values, { prepare: true }));
  }
  // Before Knex, because a connection of mysql2 may have `raw` too.
  if (has(tx, "escapeId") && can("execute")) {
    const connection = tx.promise?.() ?? tx;
    // Not `query`, whose escaping is wrong under NO_BACKSLASH_ESCAPES.
    return driver("mysql", !can("getConnection"), (sql, values) => connection.execute(sql, values));
  }
  if (has(tx, "raw")) {
    return {
      ...driver(tx.client.dialect, !!tx.isTransaction, tx.raw.bind(tx)),
      isPositional: true,
    };
  }
  if (has(tx, "request")) {
    return driver("sqlserver", can("commit"), async (sql, values) => {
      const request = tx.request();
      for (const [at, value] of values.entries()) request.input(`P${at + 1}`, value);
      return (await request.query(sql)).recordset;
    });
  }
  if (isSynchronous(tx)) {
    return driver("sqlite", tx.inTransaction, (sql, values) => {
      const statement = tx.prepare(sql);
      return statement.reader ? statement.all(values) : statement.run(values);
    });
  }
  if (has(tx, "query") && !can("escapeId")) {
    const isOpen = !("totalCount" in tx) && tx.getTransactionStatus?.() !== "I";
    return driver("postgres", isOpen, (sql, values) => tx.query(sql, values));
  }
  throw new TypeError("the first argument is no known transaction; pass a CustomTransaction");
}
