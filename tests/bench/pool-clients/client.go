// A client of `bench failover --pools`: database/sql with lib/pq.
// The arguments and the output are described in src/failover/pools/client.rs.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"time"

	_ "github.com/lib/pq"
)

const newestWrite = `select (extract(epoch from now()) * 1000)::bigint,
	coalesce(extract(epoch from max(at)) * 1000, 0)::bigint from requests`

func main() {
	host, port, work, settings, name := os.Args[2], os.Args[3], os.Args[4], os.Args[5], os.Args[6]
	db, err := sql.Open("postgres", "user=postgres sslmode=disable host="+host+" port="+port)
	if err != nil {
		panic(err)
	}
	// The scoreboard sets the rate. Its pools keep their connections, and its reads show their age.
	rate, err := strconv.ParseFloat(os.Getenv("RATE"), 64)
	isScored := err == nil
	if isScored {
		db.SetMaxOpenConns(10)
		db.SetMaxIdleConns(10)
	} else {
		rate = 20
		db.SetMaxOpenConns(4)
	}
	query := "select $1::text, $2::int"
	if work == "write" {
		query = "insert into requests values ($1, $2)"
	}
	send := func(number int) error {
		_, err := db.Exec(query, name, number)
		return err
	}
	if settings == "recommended" {
		// database/sql repeats BEGIN on another connection, and never repeats a later statement.
		send = func(number int) error {
			tx, err := db.BeginTx(context.Background(), &sql.TxOptions{ReadOnly: work == "read"})
			if err != nil {
				return err
			}
			defer tx.Rollback()
			if isScored && work == "read" {
				var now, newest int64
				if err := tx.QueryRow(newestWrite).Scan(&now, &newest); err != nil {
					return err
				}
				fmt.Printf("seen %d %d\n", now, newest)
			} else if _, err := tx.Exec(query, name, number); err != nil {
				return err
			}
			return tx.Commit()
		}
	}
	due := time.Now()
	random := rand.New(rand.NewSource(due.UnixNano()))
	for number := 0; ; number++ {
		due = due.Add(time.Duration(random.ExpFloat64() / rate * float64(time.Second)))
		time.Sleep(time.Until(due))
		go func(number int, due time.Time) {
			outcome := "ok"
			if err := send(number); err != nil {
				outcome = fmt.Sprintf("failed %q", err)
			}
			fmt.Printf("%s %d %d %s\n", work, number, time.Since(due).Milliseconds(), outcome)
		}(number, due)
	}
}
