module peers/chains

go 1.26.0
