package main

import (
	"crypto/tls"
	"crypto/x509"
	"log"
	"net"
	"time"

	"github.com/hashicorp/raft"
)

// pemValues holds the three values of pyraft's Tls.from_secret.
type pemValues struct {
	Certificate string `json:"certificate"`
	PrivateKey  string `json:"private_key"`
	CA          string `json:"ca"`
}

func (p *pemValues) config() *tls.Config {
	pair, err := tls.X509KeyPair([]byte(p.Certificate), []byte(p.PrivateKey))
	if err != nil {
		log.Fatal(err)
	}
	authority := x509.NewCertPool()
	authority.AppendCertsFromPEM([]byte(p.CA))
	return &tls.Config{
		Certificates: []tls.Certificate{pair},
		RootCAs:      authority,
		ClientCAs:    authority,
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ServerName:   "pyraft",
	}
}

// tlsLayer is a raft.StreamLayer with mutual TLS.
type tlsLayer struct {
	net.Listener
	advertise net.Addr
	config    *tls.Config
}

func (l tlsLayer) Addr() net.Addr {
	return l.advertise
}

func (l tlsLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return tls.DialWithDialer(&net.Dialer{Timeout: timeout}, "tcp", string(address), l.config)
}
