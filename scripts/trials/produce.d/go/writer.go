// Calls the manual's example for each line of standard input; examples.py describes the lines.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

func main() {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, "")
	if err != nil {
		log.Fatal(err)
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		call := strings.Split(input.Text(), "\t")
		cents, err := strconv.Atoi(call[2])
		if err != nil {
			log.Fatal(err)
		}
		result, err := pay(ctx, pool, call[0], call[1], cents, call[3])
		var refusal *pgconn.PgError
		if errors.As(err, &refusal) {
			result = "error " + refusal.Code
		} else if err != nil {
			log.Fatal(err)
		}
		fmt.Println(result)
	}
}
