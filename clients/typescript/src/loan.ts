// Lends a transaction to a handler, which may leave statements running or waiting when it ends.
//
// Invariant: no statement of a handler is sent after the inbox has decided to commit or roll back.
// It would run behind that decision, and commit alone or in somebody else's transaction.

import { AsyncLocalStorage } from "node:async_hooks";
import { findDriver, type Recognised, type Transaction } from "./drivers.js";
import { PostriderError } from "./error.js";
import { warn } from "./feed.js";

/** The methods of pg, mysql2, mariadb and postgres.js that send a statement. */
const SENDS = /^(query|execute|batch|unsafe|file|savepoint|beginTransaction|commit|rollback)$/;

const running = new AsyncLocalStorage<Loan>();

function copyWith(object: object, changes: object): object {
  return Object.assign(Object.create(Object.getPrototypeOf(object)), object, changes);
}

/** A statement that nobody awaits must not end the process, so the refusal is also a warning. */
function reject(error: Error, callback?: unknown): Promise<never> {
  if (typeof callback === "function") process.nextTick(callback, error);
  const rejected = Promise.reject(error);
  rejected.catch(() => {});
  return rejected;
}

export class Loan {
  #isUsed = false;
  #hasEnded = false;
  #connection: unknown;

  /** Returns whether the caller is a handler, or was started by one that still runs. */
  static isInHandler(): boolean {
    const loan = running.getStore();
    return loan !== undefined && !loan.#hasEnded;
  }

  /** The handler gets an object of the same class as `tx`. */
  lend<T>(tx: Transaction, handler: (tx: Transaction) => T): T {
    return running.run(this, handler, this.#guard(tx));
  }

  /** Returns whether the handler has begun a statement since the last call. */
  takeUse(): boolean {
    const isUsed = this.#isUsed;
    this.#isUsed = false;
    return isUsed;
  }

  end(): void {
    this.#hasEnded = true;
  }

  /** Returns an error if the statement comes too late. */
  #admit(): Error | undefined {
    // A later handler on the same connection may use a wrapper that an earlier one has made.
    const now = running.getStore();
    const isShared = now && !now.#hasEnded && now.#connection === this.#connection;
    const owner = isShared && this.#connection ? now : this;
    owner.#isUsed = true;
    if (!owner.#hasEnded) return undefined;
    const message = "a statement came after its handler had ended, and was not run; await it";
    warn(message);
    return new PostriderError("inbox.transaction", message);
  }

  #guard(tx: Recognised): Transaction {
    const { name, dialect } = findDriver(tx);
    if (name === "postgres.js" || (name === "connection" && dialect !== "sqlite")) {
      return this.#guardClient(tx);
    }
    if (name === "kysely") return this.#guardKysely(tx);
    // Prisma and Knex refuse a late statement themselves, so theirs are only noted.
    if (name === "prisma") {
      const get = (_: object, member: PropertyKey) => {
        this.#isUsed = true;
        return tx[member];
      };
      return new Proxy(tx, { get });
    }
    if (name !== "orm") return tx;
    if (tx.session?.client) {
      const session = copyWith(tx.session, { client: this.#guardClient(tx.session.client) });
      return copyWith(tx, { session }) as Transaction;
    }
    if ((tx.manager ?? tx).queryRunner) return this.#guardTypeOrm(tx);
    tx.on?.("query", () => (this.#isUsed ||= running.getStore() === this));
    return tx;
  }

  /** Methods run on the client itself, because they may use its private fields. */
  #guardClient(client: Recognised): Recognised {
    this.#connection ??= client.connection ?? client;
    const send = (method: Recognised, values: unknown[], name = "") => {
      const error = this.#admit();
      if (error) return reject(error, name === "query" && values.at(-1));
      // postgres.js gives a savepoint's function a new client.
      const guardInner = (work: unknown) =>
        typeof work === "function" ? (inner: unknown) => work(this.#guardClient(inner)) : work;
      return Reflect.apply(method, client, name === "savepoint" ? values.map(guardInner) : values);
    };
    // On the client itself, a handler's wrapper would lead the inbox's statements into this guard.
    const replaced = Object.create(null);
    return new Proxy(client, {
      apply: (method, _, values) => send(method, values),
      defineProperty: (_, name, property) =>
        SENDS.test(String(name))
          ? Reflect.defineProperty(replaced, name, { ...property, configurable: true })
          : Reflect.defineProperty(client, name, property),
      get: (_, name) => {
        if (name in replaced) return replaced[name];
        const member = client[name];
        if (typeof member !== "function" || name === "constructor") return member;
        const sends = typeof name === "string" && SENDS.test(name);
        return new Proxy(member, {
          apply: (method, _, values) =>
            sends ? send(method, values, name) : Reflect.apply(method, client, values),
        });
      },
    });
  }

  #guardKysely(tx: Recognised): Transaction {
    return tx.withPlugin({
      transformQuery: ({ node }: { node: unknown }) => {
        const error = this.#admit();
        if (error) throw error;
        return node;
      },
      transformResult: async ({ result }: { result: unknown }) => result,
    });
  }

  /** On SQLite, the whole application shares the runner, so the runner itself stays unguarded. */
  #guardTypeOrm(tx: Recognised): Recognised {
    const runner = (tx.manager ?? tx).queryRunner;
    this.#connection = runner;
    const query = (...values: unknown[]) => {
      const error = this.#admit();
      return error ? reject(error) : runner.query(...values);
    };
    const queryRunner: object = new Proxy(runner, {
      get: (_, name) => (name === "query" ? query : name === "manager" ? manager : runner[name]),
    });
    const manager = copyWith(tx.manager ?? tx, { queryRunner });
    if (tx === runner) return queryRunner;
    return tx.manager ? copyWith(tx, { manager }) : manager;
  }
}
