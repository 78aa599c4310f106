# SPDX-License-Identifier: MIT OR Apache-2.0
# In the guest: the module for its own kernel, and the programs.
obj-m := strange.o

all: faults
	$(MAKE) -C /lib/modules/$(shell uname -r)/build M=$(CURDIR) modules

faults: faults.c
	gcc -O1 -pthread -o $@ $<
