package main

import (
	"database/sql"
	"io"
	"log"
	"net/http"
	"os"

	_ "github.com/lib/pq"
)

const apply = `WITH new AS (INSERT INTO seen VALUES ($1) ON CONFLICT DO NOTHING RETURNING id)
	INSERT INTO sold SELECT $2::jsonb->>'article', 1 FROM new ON CONFLICT (article) DO UPDATE SET count = sold.count + 1`

func main() {
	db, err := sql.Open("postgres", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(8) // Otherwise each call of a backlog opens one.
	db.SetMaxIdleConns(8)
	http.HandleFunc("/events", func(answer http.ResponseWriter, call *http.Request) {
		order, err := io.ReadAll(call.Body)
		if err == nil && call.Header.Get("walpost-tombstone") == "" {
			_, err = db.Exec(apply, call.Header.Get("Idempotency-Key"), string(order))
		}
		if err != nil {
			http.Error(answer, err.Error(), 503) // It is sent again.
			return
		}
		answer.WriteHeader(204)
	})
	log.Fatal(http.ListenAndServe("localhost:8080", nil))
}
