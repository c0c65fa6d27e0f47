# Sets the environment of the tests. nextest runs it once, at the root of the workspace.
{
    # Each HTTP client parses the system's authorities, for up to half a second when not optimised.
    echo "SSL_CERT_FILE=$PWD/.config/unused-authority.pem"
    echo "SSL_CERT_DIR="
    # The Cosmos DB client would capture a backtrace for each expected error. Panics keep theirs.
    echo "RUST_LIB_BACKTRACE=0"
} >> "$NEXTEST_ENV"
