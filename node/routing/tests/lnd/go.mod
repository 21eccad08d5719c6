module lnd-router

go 1.25.10

require github.com/lightningnetwork/lnd v0.21.2-beta

// LND does not build without it.
replace google.golang.org/protobuf => github.com/lightninglabs/protobuf-go-hex-display v1.33.0-hex-display
