// Prints the allocated ranges of a VolumeSnapshot, or its changes since another one, as lines of
// offset and length. It runs in a pod, and uses upstream's client library as backup tools do.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"

	"github.com/kubernetes-csi/external-snapshot-metadata/pkg/iterator"
	"k8s.io/client-go/rest"
)

type printer struct{}

func (printer) SnapshotMetadataIteratorRecord(_ int, record iterator.IteratorMetadata) error {
	for _, block := range record.BlockMetadata {
		fmt.Println(block.ByteOffset, block.SizeBytes)
	}
	return nil
}

func (printer) SnapshotMetadataIteratorDone(int) error {
	return nil
}

func main() {
	args := iterator.Args{Emitter: printer{}}
	flag.StringVar(&args.Namespace, "namespace", "", "namespace of the snapshots")
	flag.StringVar(&args.SnapshotName, "snapshot", "", "name of the VolumeSnapshot")
	flag.StringVar(&args.PrevSnapshotName, "since", "", "name of an earlier VolumeSnapshot")
	flag.Parse()
	config, err := rest.InClusterConfig()
	if err != nil {
		log.Fatal(err)
	}
	if args.Clients, err = iterator.BuildClients(config); err != nil {
		log.Fatal(err)
	}
	if err := iterator.GetSnapshotMetadata(context.Background(), args); err != nil {
		log.Fatal(err)
	}
}
