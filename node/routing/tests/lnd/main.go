// Lets LND's own pathfinding and mission control, with their defaults, pay in the routing benchmark.
// ../routing/lnd.rs writes one JSON request per line, and reads a route after each request for one.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"reflect"
	"time"

	"github.com/btcsuite/btcd/btcec/v2"
	"github.com/btcsuite/btcd/btcutil/v2"
	"github.com/lightningnetwork/lnd/clock"
	"github.com/lightningnetwork/lnd/fn/v2"
	graphdb "github.com/lightningnetwork/lnd/graph/db"
	"github.com/lightningnetwork/lnd/graph/db/models"
	"github.com/lightningnetwork/lnd/htlcswitch"
	"github.com/lightningnetwork/lnd/kvdb"
	"github.com/lightningnetwork/lnd/lntypes"
	"github.com/lightningnetwork/lnd/lnwire"
	"github.com/lightningnetwork/lnd/routing"
	"github.com/lightningnetwork/lnd/routing/route"
	"github.com/lightningnetwork/lnd/tlv"
	"github.com/lightningnetwork/lnd/zpay32"
)

type msat = lnwire.MilliSatoshi

type request struct {
	Do, From, To                      string
	Channel                           uint64
	Msat, Fee, Base, Ppm, Least, Most msat
	Blocks                            uint16
	Enabled                           bool
	Now                               int64
	Parts                             uint32
	Attempt, Hop                      int
	Message                           []byte
}

var features = lnwire.NewFeatureVector(lnwire.NewRawFeatureVector(
	lnwire.TLVOnionPayloadOptional, lnwire.PaymentAddrOptional, lnwire.MPPOptional), lnwire.Features)

// The channels into each node.
type graph map[route.Vertex][]*graphdb.DirectedChannel

func (g graph) GraphSession(_ context.Context, use func(graphdb.NodeTraverser) error, _ func()) error {
	return use(g)
}

func (g graph) FetchNodeFeatures(context.Context, route.Vertex) (*lnwire.FeatureVector, error) {
	return features, nil
}

func (g graph) ForEachNodeDirectedChannel(_ context.Context, node route.Vertex,
	visit func(*graphdb.DirectedChannel) error, _ func()) error {
	for _, channel := range g[node] {
		check(visit(channel))
	}
	return nil
}

// A channel of the payer.
type link struct {
	htlcswitch.ChannelLink
	balance msat
}

func (l link) EligibleToForward() bool       { return true }
func (l link) Bandwidth() msat               { return l.balance }
func (l link) MayAddOutgoingHtlc(msat) error { return nil }

// The arguments are the payer's id, and a folder for mission control.
func main() {
	network, balances, now := graph{}, map[uint64]msat{}, clock.NewTestClock(time.Time{})
	control := missionControl(vertex(os.Args[1]), os.Args[2], now)
	source := routing.SessionSource{
		GraphSessionFactory: network,
		SourceNode:          &models.Node{PubKeyBytes: vertex(os.Args[1])},
		GetLink: func(id lnwire.ShortChannelID) (htlcswitch.ChannelLink, error) {
			return link{balance: balances[id.ToUint64()]}, nil
		},
		MissionControl: control,
		PathFindingConfig: routing.PathFindingConfig{AttemptCost: routing.DefaultAttemptCost,
			AttemptCostPPM: routing.DefaultAttemptCostPPM, MinProbability: routing.DefaultMinRouteProbability},
	}
	var session routing.PaymentSession
	var hints [][]zpay32.HopHint
	var attempts []*route.Route
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var r request
		check(input.Decode(&r))
		switch r.Do {
		case "time":
			now.SetTime(time.Unix(r.Now, 0))
		case "side":
			to := vertex(r.To)
			network[to] = append(network[to], &graphdb.DirectedChannel{
				ChannelID: r.Channel, OtherNode: vertex(r.From), Capacity: btcutil.Amount(r.Msat / 1000), OutPolicySet: true,
				InPolicy: &models.CachedEdgePolicy{ChannelID: r.Channel, HasMaxHTLC: true, IsDisabled: !r.Enabled,
					TimeLockDelta: r.Blocks, MinHTLC: r.Least, MaxHTLC: r.Most, FeeBaseMSat: r.Base,
					FeeProportionalMillionths: r.Ppm, ToNodePubKey: func() route.Vertex { return to }, ToNodeFeatures: features},
			})
		case "balance":
			balances[r.Channel] = r.Msat
		case "hint":
			hints = append(hints, []zpay32.HopHint{{NodeID: key(vertex(r.From)), ChannelID: r.Channel,
				FeeBaseMSat: uint32(r.Base), FeeProportionalMillionths: uint32(r.Ppm), CLTVExpiryDelta: r.Blocks}})
		case "pay":
			payment := routing.LightningPayment{Target: vertex(r.To), Amount: r.Msat, FinalCLTVDelta: r.Blocks,
				CltvLimit: 2016, MaxParts: 16, RouteHints: hints, DestFeatures: features, PaymentAddr: fn.Some([32]byte{1})}
			check(payment.SetPaymentHash(lntypes.Hash{1}))
			session = must(source.NewPaymentSession(&payment, fn.None[tlv.Blob](), fn.None[htlcswitch.AuxTrafficShaper]()))
			hints, attempts = nil, nil
		case "route":
			// For each hop: its channel, and the amount and the expiry in it.
			hops := [][3]uint64{}
			if found, err := session.RequestRoute(r.Msat, r.Fee, r.Parts, 0, nil); err == nil {
				attempts = append(attempts, found)
				amount, expiry := found.TotalAmount, found.TotalTimeLock
				for _, hop := range found.Hops {
					hops = append(hops, [3]uint64{hop.ChannelID, uint64(amount), uint64(expiry)})
					amount, expiry = hop.AmtToForward, hop.OutgoingTimeLock
				}
			}
			check(json.NewEncoder(os.Stdout).Encode(hops))
		case "settled":
			check(control.ReportPaymentSuccess(0, attempts[r.Attempt]))
		case "failed":
			// A message that LND cannot read stays nil.
			failure, _ := lnwire.DecodeFailureMessage(bytes.NewReader(r.Message), 0)
			if update, hops := updateIn(failure), attempts[r.Attempt].Hops; update != nil {
				policy := session.GetAdditionalEdgePolicy(key(hops[r.Hop-1].PubKeyBytes), hops[r.Hop].ChannelID)
				for _, channel := range network[hops[r.Hop].PubKeyBytes] {
					if channel.ChannelID == hops[r.Hop].ChannelID {
						policy = channel.InPolicy
						policy.IsDisabled = update.ChannelFlags.IsDisabled()
					}
				}
				policy.FeeBaseMSat, policy.FeeProportionalMillionths = msat(update.BaseFee), msat(update.FeeRate)
				policy.TimeLockDelta = update.TimeLockDelta
			}
			must(control.ReportPaymentFail(0, attempts[r.Attempt], &r.Hop, failure))
		}
	}
}

func missionControl(payer route.Vertex, folder string, now clock.Clock) *routing.MissionControl {
	store := must(kvdb.GetBoltBackend(&kvdb.BoltBackendConfig{DBPath: folder, DBFileName: "results", DBTimeout: time.Second}))
	controller := must(routing.NewMissionController(store, payer, &routing.MissionControlConfig{
		Estimator: must(routing.NewAprioriEstimator(routing.DefaultAprioriConfig())), MaxMcHistory: routing.DefaultMaxMcHistory,
		McFlushInterval: routing.DefaultMcFlushInterval, MinFailureRelaxInterval: routing.DefaultMinFailureRelaxInterval,
	}))
	// LND has no setting for this clock, and its memory must fade in simulated time.
	field := reflect.ValueOf(controller).Elem().FieldByName("cfg").Elem().FieldByName("clock")
	*(*clock.Clock)(field.Addr().UnsafePointer()) = now
	return must(controller.GetNamespacedStore(routing.DefaultMissionControlNamespace))
}

func updateIn(failure lnwire.FailureMessage) *lnwire.ChannelUpdate1 {
	switch it := failure.(type) {
	case *lnwire.FailTemporaryChannelFailure:
		return it.Update
	case *lnwire.FailFeeInsufficient:
		return &it.Update
	case *lnwire.FailIncorrectCltvExpiry:
		return &it.Update
	case *lnwire.FailChannelDisabled:
		return &it.Update
	}
	return nil
}

func vertex(id string) route.Vertex { return must(route.NewVertexFromStr(id)) }

func key(node route.Vertex) *btcec.PublicKey { return must(btcec.ParsePubKey(node[:])) }

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
