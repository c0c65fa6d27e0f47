// Package postrider appends events to Postrider's outbox in your own transaction, and receives
// each event once. Wrap the transaction with [Pgx], [Postgres], [MySQL], [SQLite] or [SQLServer].
package postrider

import (
	"context"
	"database/sql"
	"strconv"
	"strings"
)

// Tx is the outbox and the inbox inside your transaction. It never commits or rolls back.
type Tx struct {
	database         database
	query            func(ctx context.Context, sql string, args ...any) (string, error)
	schema, outbox   string
	ignoreDuplicates bool
	trace            func(context.Context, map[string]string)
	encoder          func(any) ([]byte, error)
}

// Row is a result of pgx.
type Row interface{ Scan(dest ...any) error }

// PgxTx is a pgx.Tx. A pool or a connection has no Commit, so passing one does not compile.
type PgxTx[R Row] interface {
	QueryRow(ctx context.Context, sql string, args ...any) R
	Commit(ctx context.Context) error
}

// SQLTx is a *sql.Tx, or a type that passes SQL and arguments to one unchanged. Bun's transaction
// does not, so pass its field Tx. A *sql.DB does not compile.
type SQLTx interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	Commit() error
}

// Pgx wraps a transaction of pgx.
func Pgx[R Row](tx PgxTx[R], options ...Option) *Tx {
	return newTx(postgres, options, func(ctx context.Context, sql string, args ...any) (string, error) {
		return scan(tx.QueryRow(ctx, sql, args...))
	})
}

// Postgres wraps a transaction of database/sql on PostgreSQL.
func Postgres(tx SQLTx, options ...Option) *Tx { return wrap(postgres, tx, options) }

// MySQL wraps a transaction of database/sql on MySQL or MariaDB.
func MySQL(tx SQLTx, options ...Option) *Tx { return wrap(mysql, tx, options) }

// SQLite wraps a transaction of database/sql on SQLite. Begin it with IMMEDIATE.
func SQLite(tx SQLTx, options ...Option) *Tx { return wrap(sqlite, tx, options) }

// SQLServer wraps a transaction of go-mssqldb's driver "sqlserver".
func SQLServer(tx SQLTx, options ...Option) *Tx { return wrap(sqlServer, tx, options) }

// An Option changes a [Tx].
type Option func(*Tx)

// WithSchema names the relay's schema, if that is not "postrider".
func WithSchema(name string) Option { return func(tx *Tx) { tx.schema = name } }

// WithOutbox names the relay's outbox on PostgreSQL, if that is not "outbox".
func WithOutbox(name string) Option { return func(tx *Tx) { tx.outbox = name } }

// IgnoreDuplicates keeps the first event with an id, instead of failing with [ErrDuplicate].
func IgnoreDuplicates() Option { return func(tx *Tx) { tx.ignoreDuplicates = true } }

// WithTrace adds the current trace to events that have no traceparent of their own. With
// OpenTelemetry, inject calls propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(headers)).
func WithTrace(inject func(ctx context.Context, headers map[string]string)) Option {
	return func(tx *Tx) { tx.trace = inject }
}

// WithEncoder makes the JSON of payloads that are not bytes, in place of json.Marshal.
func WithEncoder(encode func(payload any) ([]byte, error)) Option {
	return func(tx *Tx) { tx.encoder = encode }
}

func newTx(db database, options []Option, query func(context.Context, string, ...any) (string, error)) *Tx {
	tx := &Tx{database: db, query: query, schema: "postrider", outbox: "outbox"}
	for _, option := range options {
		option(tx)
	}
	return tx
}

func wrap(db database, tx SQLTx, options []Option) *Tx {
	return newTx(db, options, func(ctx context.Context, sql string, args ...any) (string, error) {
		if db != sqlite || strings.HasPrefix(sql, "SELECT") {
			return scan(tx.QueryRowContext(ctx, sql, args...))
		}
		result, err := tx.ExecContext(ctx, sql, args...)
		if err != nil {
			return "", err
		}
		count, err := result.RowsAffected()
		return strconv.FormatInt(count, 10), err
	})
}

func scan(row Row) (result string, err error) {
	err = row.Scan(&result)
	return result, err
}

// run returns the statement's one value, or else the number of rows that it changed.
func (tx *Tx) run(ctx context.Context, s statement, args ...any) (string, error) {
	result, err := tx.query(ctx, s.render(tx.database, tx.schema, tx.outbox), args...)
	if err != nil {
		return "", translate(err)
	}
	return result, nil
}

// runInside is like run, and fails with the code if the transaction has ended. After some errors
// SQLite rolls back, and commits each later statement. It refuses BEGIN only within a transaction.
func (tx *Tx) runInside(ctx context.Context, code Code, s statement, args ...any) (string, error) {
	if tx.database == sqlite {
		if _, err := tx.query(ctx, "BEGIN"); err == nil {
			_, _ = tx.query(context.WithoutCancel(ctx), "ROLLBACK")
			return "", refuse(code, "an earlier error has ended the transaction; begin a new one")
		}
	}
	return tx.run(ctx, s, args...)
}
