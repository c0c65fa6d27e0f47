// Runs a statement in the caller's transaction, and asks the database whether that is still open.

import type { Driver, Parameter, Result, Transaction } from "./drivers.js";
import { findDriver, isSynchronous } from "./drivers.js";
import { PostriderError, rethrow } from "./error.js";
import { type Statements, writeStatements } from "./statements.js";

/** A statement, if one is needed, and how to read the column `result` of its rows. */
export interface Call<T> {
  sql?: keyof Statements;
  values?: Parameter[];
  /** The area of the error's code outside a transaction, if the call needs one. */
  guard?: "append" | "inbox";
  read(results: string[]): T;
}
export type Runner = ReturnType<typeof createRunner>;

// The mark ends with its transaction. So the next statement sees it only if both are in one.
const SET_MARK = "SELECT set_config('postrider.is_open', 'on', true)";
const IF_MARKED = " WHERE current_setting('postrider.is_open', true) = 'on'";

export const readBoolean = ([result]: string[]) => result === "true";

function refuseOutside(area: "append" | "inbox"): never {
  const message = "no transaction is open; pass the transaction that saves your own changes";
  throw new PostriderError(`${area}.transaction`, message);
}

export function createRunner(schema: string, outbox: string) {
  const statements: Record<string, Statements> = {};
  return <Tx extends Transaction, T>(tx: Tx, plan: (driver: Driver) => Call<T>): Result<Tx, T> => {
    const run = () => {
      const driver = findDriver(tx);
      const { sql, values = [], guard, read } = plan(driver);
      if (guard && !driver.isOpen) refuseOutside(guard);
      if (!sql) return read([]);
      const style = driver.dialect + driver.marks;
      statements[style] ??= writeStatements(driver, schema, outbox);
      const text = statements[style][sql] as string;
      const finish = (answer: unknown) =>
        read(driver.dialect === "mysql" ? [readFirstValue(answer)] : readResults(answer));
      try {
        const asks = guard && driver.isUnsure;
        const answer = asks ? askAndRun(driver, guard, text, values) : driver.run(text, values);
        return isSynchronous(tx) ? finish(answer) : Promise.resolve(answer).then(finish, rethrow);
      } catch (error) {
        rethrow(error);
      }
    };
    return (isSynchronous(tx) ? run() : new Promise((resolve) => resolve(run()))) as Result<Tx, T>;
  };
}

/** The statements for MySQL and SQL Server check for themselves. */
async function askAndRun(
  driver: Driver,
  area: "append" | "inbox",
  sql: string,
  values: Parameter[],
) {
  if (driver.dialect === "postgres") {
    await driver.run(SET_MARK, []);
    const answer = await driver.run(sql + IF_MARKED, values);
    return readResults(answer).length > 0 ? answer : refuseOutside(area);
  }
  if (driver.dialect === "sqlite" && (await canBegin(driver))) refuseOutside(area);
  return driver.run(sql, values);
}

/** Asks a connection of pg whether it is in a transaction. */
export async function isMarkKept(driver: Driver): Promise<boolean> {
  await driver.run(SET_MARK, []);
  return readResults(await driver.run(`SELECT 1${IF_MARKED}`, [])).length > 0;
}

/** SQLite refuses to begin a transaction within another, and has no other way to tell. */
async function canBegin(driver: Driver): Promise<boolean> {
  try {
    await driver.run("BEGIN", []);
  } catch {
    return false;
  }
  await driver.run("COMMIT", []);
  return true;
}

function readResults(answer: unknown): string[] {
  const rows = Array.isArray(answer) ? answer : ((answer as { rows?: object[] })?.rows ?? []);
  // By position, because an application may have its driver rename columns.
  return rows.map((row) => String(Object.values(row)[0]));
}

/** Each driver nests the one value of a CALL differently, but always puts it first. */
function readFirstValue(answer: unknown): string {
  if (answer instanceof Uint8Array) return Buffer.from(answer).toString();
  if (typeof answer === "string") return answer;
  if (answer && typeof answer === "object") return readFirstValue(Object.values(answer)[0]);
  throw new TypeError("the driver returned no text for a CALL; it must return the rows");
}
