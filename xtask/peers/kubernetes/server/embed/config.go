package embed

import (
	"fmt"
	"net/url"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Config has only the fields that Kubernetes' tests set. If a later release sets another one, its tests fail to
// compile instead of running against a server that ignores the setting.
type Config struct {
	Name           string
	Dir            string
	InitialCluster string

	ListenPeerUrls      []url.URL
	AdvertisePeerUrls   []url.URL
	ListenClientUrls    []url.URL
	AdvertiseClientUrls []url.URL
	ClientTLSInfo       transport.TLSInfo

	UnsafeNoFsync               bool
	QuotaBackendBytes           int64
	WatchProgressNotifyInterval time.Duration

	// ZapLoggerBuilder is ignored: the server's log goes to the standard error of the test binary.
	ZapLoggerBuilder any
}

// NewConfig returns a configuration in which zero values select the server's defaults.
func NewConfig() *Config {
	return &Config{Name: "default"}
}

// NewZapLoggerBuilder returns a placeholder for Config.ZapLoggerBuilder.
func NewZapLoggerBuilder(logger any) any {
	return logger
}

// InitialClusterFromName returns the value of --initial-cluster for a cluster with only this member.
func (c *Config) InitialClusterFromName(name string) string {
	return commaSeparated(name+"=", c.AdvertisePeerUrls)
}

// flags translates the configuration into the server's command line.
func (c *Config) flags() []string {
	var flags []string
	add := func(name string, value any) {
		switch value {
		case "", false, int64(0), time.Duration(0):
		default:
			flags = append(flags, fmt.Sprintf("--%s=%v", name, value))
		}
	}
	add("name", c.Name)
	add("data-dir", c.Dir)
	add("initial-cluster", c.InitialCluster)
	add("listen-peer-urls", commaSeparated("", c.ListenPeerUrls))
	add("initial-advertise-peer-urls", commaSeparated("", c.AdvertisePeerUrls))
	add("listen-client-urls", commaSeparated("", c.ListenClientUrls))
	add("advertise-client-urls", commaSeparated("", c.AdvertiseClientUrls))
	add("cert-file", c.ClientTLSInfo.CertFile)
	add("key-file", c.ClientTLSInfo.KeyFile)
	add("trusted-ca-file", c.ClientTLSInfo.TrustedCAFile)
	add("client-cert-auth", c.ClientTLSInfo.ClientCertAuth)
	add("unsafe-no-fsync", c.UnsafeNoFsync)
	add("quota-backend-bytes", c.QuotaBackendBytes)
	add("watch-progress-notify-interval", c.WatchProgressNotifyInterval)
	return flags
}

func commaSeparated(prefix string, urls []url.URL) string {
	items := make([]string, len(urls))
	for i, u := range urls {
		items[i] = prefix + u.String()
	}
	return strings.Join(items, ",")
}
