-- Records the options of `init` that chose where the slot begins.
UPDATE walpost.slot SET init_options = {options} WHERE slot = {slot}
