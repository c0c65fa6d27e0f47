# Makes the module that docs/languages/go.md assumes, and runs the page's blocks.
export GOPROXY="file://$GOMODCACHE/cache/download" GOSUMDB=off
go mod init shop
# The application has its driver already, in the version that the tests pin.
go mod edit $(go -C "$SOURCE/conformance" list -deps \
  -f '{{with .Module}}-require={{.Path}}@{{.Version}}{{end}}' github.com/jackc/pgx/v5/pgxpool)
cp "$SOURCE/conformance/go.sum" .
. ./install.sh
. ./migrate.sh
psql -c 'CREATE TABLE orders (id int); CREATE TABLE shipments (order_id int NOT NULL)'

cat > main.go <<'END'
func main() {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err == nil && len(os.Args) > 1 {
		err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return placeOrder(ctx, tx, 42) })
	} else if err == nil {
		err = http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), receive(pool))
	}
	if err != nil {
		panic(err)
	}
}
END
add_imports() { sed -i "1i package main; $(printf 'import "%s"; ' "${@:2}")" "$1"; }
pgx=github.com/jackc/pgx/v5
add_imports main.go context net/http os $pgx $pgx/pgxpool
add_imports orders.go context strconv postrider $pgx
add_imports orders_test.go os testing postrider $pgx
add_imports receive.go context io net/http os postrider $pgx $pgx/pgxpool
go test -count=1 -vet=off .
go build .
./shop place
