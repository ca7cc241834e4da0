package main

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

func pay(ctx context.Context, pool *pgxpool.Pool, paymentID, orderID string, cents int,
	traceparent string) (string, error) {
	tx, err := pool.Begin(ctx)
	if err != nil {
		return "", err
	}
	defer tx.Rollback(ctx) // Does nothing after the commit.
	payment, err := tx.Exec(ctx, `INSERT INTO payments VALUES ($1, $2, $3) ON CONFLICT (id) DO NOTHING`,
		paymentID, orderID, cents)
	if err != nil {
		return "", err
	} else if payment.RowsAffected() == 0 {
		return "repeated", nil
	}
	var version, due int64
	err = tx.QueryRow(ctx, `UPDATE orders SET due = due - $2, version = version + 1
		WHERE id = $1 AND due >= $2 RETURNING version, due`, orderID, cents).Scan(&version, &due)
	if errors.Is(err, pgx.ErrNoRows) {
		return "refused", nil
	} else if err != nil {
		return "", err
	}
	headers := map[string]string{}
	if traceparent != "" {
		headers["traceparent"] = traceparent
	}
	_, err = tx.Exec(ctx,
		`INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload, headers)
		VALUES ('order', $1, $2, 'PaymentReceived', $3, $4)`,
		orderID, version, map[string]any{"payment": paymentID, "due": due}, headers)
	if err != nil {
		return "", err
	}
	if err := tx.Commit(ctx); err != nil {
		return "", err
	}
	return "paid", nil
}
