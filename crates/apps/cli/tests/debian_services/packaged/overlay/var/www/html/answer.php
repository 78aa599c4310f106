<?php echo "answer ", 6 * 7;
