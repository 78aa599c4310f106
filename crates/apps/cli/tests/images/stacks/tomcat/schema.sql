create table records (n int primary key);
