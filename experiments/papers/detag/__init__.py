"""DeTAG and DeFacto: gradient tracking with accelerated gossip."""
