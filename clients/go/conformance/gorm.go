package main

import (
	"context"
	"database/sql"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// transactGorm lets GORM begin and end the transaction, and reaches it as the manual says.
func transactGorm(ctx context.Context, db *sql.DB, open func(*sql.Tx) session) ([]any, error) {
	config := gorm.Config{Logger: logger.Discard, DisableAutomaticPing: true}
	orm, err := gorm.Open(postgres.New(postgres.Config{Conn: db}), &config)
	if err != nil {
		return nil, err
	}
	tx := orm.WithContext(ctx).Begin()
	if tx.Error != nil {
		return nil, tx.Error
	}
	commit := func() error { return tx.Commit().Error }
	rollback := func() error { return tx.Rollback().Error }
	return open(tx.Statement.ConnPool.(*sql.Tx)).finish(ctx, commit, rollback)
}
