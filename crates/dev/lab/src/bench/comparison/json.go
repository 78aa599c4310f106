// An HTTP server on port 8000, which responds to every request with a small JSON document.
package main

import (
	"encoding/json"
	"log"
	"net/http"
)

func respond(response http.ResponseWriter, _ *http.Request) {
	squares := make([]int, 50)
	for n := range squares {
		squares[n] = n * n
	}
	response.Header().Set("Content-Type", "application/json")
	json.NewEncoder(response).Encode(map[string][]int{"squares": squares})
}

func main() {
	log.Fatal(http.ListenAndServe("0.0.0.0:8000", http.HandlerFunc(respond)))
}
