module peers/chains

go 1.27.0
